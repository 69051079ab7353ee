//! Detects URLs whose port usually belongs to a different kind of server.

/// The usual ports of the built-in stores.
const PORTS: [(u16, &str); 8] = [
    (2181, "ZooKeeper"),
    (2379, "etcd"),
    (3306, "MySQL"),
    (5432, "PostgreSQL"),
    (6379, "Redis"),
    (6380, "Redis"),
    (6443, "Kubernetes"),
    (26379, "Redis"),
];

/// Returns the first well-known port in `address`, and the kind of server that usually listens on
/// it. `address` is in the format used in messages, such as `etcd at a:2379,b:2379`.
pub(crate) fn usual_server(address: &str) -> Option<(u16, &'static str)> {
    address.split([' ', ',']).find_map(|word| {
        let port: u16 = word.rsplit_once(':')?.1.parse().ok()?;
        PORTS.into_iter().find(|(known, _)| *known == port)
    })
}

/// Returns `message`, which describes a failed connection to `store`. If the port in `address`
/// usually belongs to another kind of server, prepends that as the likely cause.
pub(crate) fn blame_port(store: &str, address: &str, message: String) -> String {
    match usual_server(address) {
        Some((port, server)) if server != store => format!(
            "port {port} usually belongs to {server}, so check the URL's port and scheme: {message}"
        ),
        _ => message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_is_blamed_only_if_it_belongs_to_another_kind_of_server() {
        for (store, address, start) in [
            (
                "Redis",
                "db:5432 (TLS)",
                "port 5432 usually belongs to PostgreSQL",
            ),
            (
                "etcd",
                "etcd at a:1,[::1]:3306",
                "port 3306 usually belongs to MySQL",
            ),
            ("Redis", "cache:6379", "failed"),
            ("MySQL", "MySQL at db:15432", "failed"),
            ("Redis", "/run/redis.sock", "failed"),
        ] {
            let message = blame_port(store, address, "failed".to_owned());
            assert!(message.starts_with(start), "{address}: {message}");
        }
    }
}
