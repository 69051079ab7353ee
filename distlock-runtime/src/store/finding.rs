//! The findings returned by `LockManager::diagnose`, and the checks that several stores share.

use std::fmt::Display;

use super::{Cause, StoreError};
use crate::base::text::OneLine;

/// The outcome of one check performed by [`LockManager::diagnose`](crate::LockManager::diagnose).
///
/// A finding doesn't contain any secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The name of the check, such as `version`, `permissions`, `fencing`, `eviction`,
    /// `persistence`, `replicas`, `sentinels`, `availability`, `pooler`, `compaction`, `tls` or
    /// `latency`. A check may produce several findings, or none.
    pub check: &'static str,
    /// The severity of the finding.
    pub severity: Severity,
    /// The server that the finding applies to, if the store has more than one.
    pub server: Option<String>,
    /// A description of what the check found.
    pub found: String,
    /// The recommended change, or `None` if the check found no problem.
    pub fix: Option<String>,
}

/// The severity of a [`Finding`], ordered from least to most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Severity {
    /// The check found no problem.
    Ok,
    /// The server doesn't provide the information that the check needs.
    Unknown,
    /// Locks work, but a feature doesn't, or there is a risk that you may choose to accept.
    Warning,
    /// Locks or fencing tokens don't work, or a lock can end up with two holders if the server
    /// restarts or runs out of memory.
    Error,
}

impl Finding {
    /// Creates a finding for a check that passed.
    pub fn ok(check: &'static str, found: impl Into<String>) -> Finding {
        let found = OneLine(&found.into()).to_string();
        Finding {
            check,
            severity: Severity::Ok,
            server: None,
            found,
            fix: None,
        }
    }

    /// Creates a finding that describes a problem and how to fix it.
    pub fn problem(
        severity: Severity,
        check: &'static str,
        found: impl Into<String>,
        fix: impl Into<String>,
    ) -> Finding {
        Finding {
            severity,
            fix: Some(fix.into()),
            ..Finding::ok(check, found)
        }
    }

    pub(crate) fn unknown(
        check: &'static str,
        found: impl Into<String>,
        fix: impl Into<String>,
    ) -> Finding {
        Finding::problem(Severity::Unknown, check, found, fix)
    }

    pub(crate) fn warning(
        check: &'static str,
        found: impl Into<String>,
        fix: impl Into<String>,
    ) -> Finding {
        Finding::problem(Severity::Warning, check, found, fix)
    }

    pub(crate) fn error(
        check: &'static str,
        found: impl Into<String>,
        fix: impl Into<String>,
    ) -> Finding {
        Finding::problem(Severity::Error, check, found, fix)
    }

    /// Returns the findings for a store that is unreachable or rejects the connection.
    pub(crate) fn of_connection(error: &StoreError) -> Vec<Finding> {
        let fix = "check the URL and credentials, and make sure that the server is running and \
                   reachable";
        vec![Finding::error("connection", error.to_string(), fix)]
    }

    /// Relabels a finding that blames a permission or a setting, if `error` is in fact an outage.
    pub(crate) fn unless_outage(self, error: &StoreError) -> Finding {
        let (check, fix) = if error.is(Cause::Unreplicated) {
            (
                "replicas",
                "check that the replicas are running and can reach the primary",
            )
        } else if error.is_transient() {
            (
                "availability",
                "fix the cause named in the error; after a timeout, check the network, the \
                 server's load and any replicas that the server waits for",
            )
        } else {
            return self;
        };
        Finding::problem(self.severity, check, self.found, fix)
    }

    /// Returns the finding for a server that no replica is connected to.
    pub(crate) fn of_no_replicas() -> Finding {
        Finding::ok("replicas", "no replicas are connected")
    }

    /// Warns that a failover can lose writes. `fix` says how to prevent that on this store.
    pub(crate) fn of_lossy_failover(found: impl Into<String>, fix: &str) -> Finding {
        let fix = format!(
            "{fix}; or make a second run harmless, with an idempotency key for external services \
             and a fencing token for your own writes"
        );
        Finding::warning("replicas", found, fix)
    }

    /// Warns that a server has `count` replicas, and waits for none of them.
    pub(crate) fn of_asynchronous_replicas(count: &dyn Display, fix: &str) -> Finding {
        let found = format!(
            "{count} connected, but replication is asynchronous, so locks and results can be lost \
             in a failover"
        );
        Finding::of_lossy_failover(found, fix)
    }

    /// Compares a server's version, such as `v1.34.2-gke.7`, with the oldest version that is safe.
    #[cfg(any(
        feature = "mysql",
        feature = "etcd",
        feature = "zookeeper",
        feature = "kubernetes"
    ))]
    pub(crate) fn of_version(server: &str, version: &str, oldest: &str) -> Finding {
        let numbers = |version: &str| -> Vec<u32> {
            version
                .trim_start_matches('v')
                .split(['.', '-', '+'])
                .map_while(|number| number.parse().ok())
                .collect()
        };

        let found = format!("{server} {version}");
        match numbers(version) {
            unreadable if unreadable.is_empty() => Finding::unknown(
                "version",
                found,
                format!("make sure that the server is version {oldest} or later"),
            ),
            old if old < numbers(oldest) => {
                Finding::error("version", found, format!("upgrade to {oldest} or later"))
            }
            _ => Finding::ok("version", found),
        }
    }

    /// Checks whether a cluster with this many voting `members` still has a quorum after one member
    /// fails. Also checks that the URL doesn't list more `hosts` than the cluster has members in
    /// total (`all_members`). `growth` says how to add members safely.
    #[cfg(any(feature = "etcd", feature = "zookeeper"))]
    pub(crate) fn of_quorum(
        members: usize,
        all_members: usize,
        hosts: usize,
        growth: &str,
    ) -> Finding {
        match members {
            _ if hosts > all_members => Finding::unknown(
                "replicas",
                format!(
                    "the URL lists {hosts} hosts, but the cluster size is only {all_members}; \
                         if one of the hosts belongs to another cluster, two processes can hold \
                         the same lock"
                ),
                "list only members of the same cluster in the URL, and list each member once",
            ),
            ..3 => Finding::warning(
                "replicas",
                format!(
                    "the cluster can't tolerate the failure of any member (voting members: \
                         {members})"
                ),
                format!("grow the cluster to three or five voting members; {growth}"),
            ),
            _ => Finding::ok(
                "replicas",
                format!(
                    "the cluster has {members} voting members and can tolerate losing {}",
                    (members - 1) / 2
                ),
            ),
        }
    }

    /// Checks that a connection uses TLS, or stays within this machine.
    pub(crate) fn of_transport<'a>(
        is_tls: bool,
        mut hosts: impl Iterator<Item = &'a str>,
        fix: &str,
    ) -> Finding {
        if is_tls {
            Finding::ok("tls", "the connection is encrypted")
        } else if hosts.all(is_loopback) {
            Finding::ok("tls", "the connection is local to this machine")
        } else {
            Finding::warning(
                "tls",
                "keys, results and credentials are sent over the network without encryption",
                fix,
            )
        }
    }
}

/// Returns whether `host` is `localhost`, a loopback address or the path of a Unix socket.
pub(crate) fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
    host == "localhost" || host.starts_with('/') || address.is_ok_and(|it| it.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(feature = "kubernetes")]
    #[test]
    fn versions_are_compared_numerically() {
        for (version, oldest, expected) in [
            ("v1.24.17-eks-5e0fdde", "1.25", Severity::Error),
            ("v1.25.0+k3s1", "1.25", Severity::Ok),
            ("3.4.9", "3.4.20", Severity::Error),
            ("3.10.0", "3.4.20", Severity::Ok),
            ("dev", "3.6", Severity::Unknown),
        ] {
            assert_eq!(
                Finding::of_version("A server", version, oldest).severity,
                expected,
                "{version}"
            );
        }
    }

    #[test]
    fn unencrypted_connections_are_ok_only_to_local_hosts() {
        let severity = |is_tls, hosts: &[&str]| {
            Finding::of_transport(is_tls, hosts.iter().copied(), "").severity
        };
        assert_eq!(
            severity(
                false,
                &["localhost", "127.0.0.2", "[::1]", "/run/redis.sock"]
            ),
            Severity::Ok
        );
        assert_eq!(
            severity(false, &["localhost", "db.example"]),
            Severity::Warning
        );
        assert_eq!(severity(false, &["192.0.2.1"]), Severity::Warning);
        assert_eq!(severity(true, &["db.example"]), Severity::Ok);
    }
}
