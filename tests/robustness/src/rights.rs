//! Defines the clients' ACL user, and the permissions that faults revoke. The harness, replicas and
//! sentinels log in as another user, which always has all permissions.

use harness::server::Server;
use redis::cmd;

use crate::settings::Topology;

const DOCUMENTATION: &str = include_str!("../../../docs/stores/redis.md");

/// The user's name. Proxies also use it to recognize client connections.
pub(crate) const USER: &str = "locks";

/// The ACL changes that can be injected as faults. Each one revokes a single command, all commands
/// or all keys, or disables the user. Revoking different commands makes the Lua scripts fail at
/// different points.
pub(crate) const REVOKED: [&str; 12] = [
    "-get",
    "-set",
    "-pttl",
    "-pexpire",
    "-del",
    "-evalsha",
    "-zadd",
    "-time",
    "-publish",
    "-@all",
    "resetkeys",
    "off",
];

/// The PostgreSQL privileges that can be revoked as a fault. Depending on the privilege, requests
/// fail immediately, fail partway through, or can't connect at all.
pub(crate) const REVOKED_ON_POSTGRES: [&str; 8] = [
    "SELECT ON distlock_locks",
    "INSERT ON distlock_locks",
    "UPDATE ON distlock_locks",
    "INSERT ON distlock_callers",
    "DELETE ON distlock_callers",
    "SELECT ON distlock_results",
    "USAGE ON SCHEMA public",
    "CONNECT ON DATABASE postgres",
];

/// Returns the ACL rules exactly as documented, so that the run verifies that they are sufficient.
pub(crate) fn rules(topology: Topology) -> &'static str {
    let special = match topology {
        Topology::Sentinel => "+role",
        Topology::Cluster => "+cluster|nodes",
        _ => "",
    };
    let mut users = DOCUMENTATION
        .lines()
        .filter_map(|line| line.strip_prefix("user "));
    users
        .find(|rules| rules.contains(special))
        .expect("the documentation has a user")
}

/// Adds the user's credentials to a URL.
pub(crate) fn logged_in(url: &str) -> String {
    // Remove the superuser's name first, because PostgreSQL URLs already include it.
    url.replacen("//postgres@", "//", 1)
        .replacen("://", &format!("://{USER}:password@"), 1)
}

pub(crate) async fn take(server: &Server, right: &str) {
    set(server, &[USER, right]).await;
}

pub(crate) async fn give_back(server: &Server, topology: Topology) {
    let mut words: Vec<&str> = rules(topology).split(' ').collect();
    words.insert(1, "reset");
    set(server, &words).await;
}

async fn set(server: &Server, words: &[&str]) {
    server
        .query::<()>(cmd("ACL").arg("SETUSER").arg(words))
        .await
        .expect("the server is there");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_redis_topology_has_a_documented_acl_user() {
        for topology in [
            Topology::Single,
            Topology::Sentinel,
            Topology::Cluster,
            Topology::Redlock,
        ] {
            assert!(
                rules(topology).starts_with("locks on >password "),
                "{topology:?}"
            );
        }
        assert_eq!(logged_in("redlock://a,b"), "redlock://locks:password@a,b");
        assert_eq!(
            logged_in("postgres://postgres@a/postgres"),
            "postgres://locks:password@a/postgres"
        );
    }
}
