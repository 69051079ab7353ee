//! The user that clients log in to Redis as, and what of its rights is taken away. The harness,
//! replicas and sentinels are another one, who may do everything at any time.

use harness::server::Server;
use redis::cmd;

use crate::settings::Topology;

const DOCUMENTATION: &str = include_str!("../../../docs/stores/redis.md");

/// The name, by which a link knows the connections of clients, too.
pub(crate) const USER: &str = "locks";

/// What is taken away: one right, of each of which a request needs another part, or all, or the
/// keys; or nobody can log in any more.
pub(crate) const TAKEN: [&str; 12] = [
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

/// What is taken away on PostgreSQL: requests fail at once, or in the middle, or nobody can
/// connect.
pub(crate) const TAKEN_ON_POSTGRES: [&str; 8] = [
    "SELECT ON distlock_locks",
    "INSERT ON distlock_locks",
    "UPDATE ON distlock_locks",
    "INSERT ON distlock_callers",
    "DELETE ON distlock_callers",
    "SELECT ON distlock_results",
    "USAGE ON SCHEMA public",
    "CONNECT ON DATABASE postgres",
];

/// The user as the documentation has it, word for word: with no right more than it says.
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

/// The URL with which this user comes.
pub(crate) fn logged_in(url: &str) -> String {
    // The URL of a PostgreSQL has a user already, who may do everything.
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
    fn each_topology_has_its_user() {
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
