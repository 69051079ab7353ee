//! The names of the workloads.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Workload {
    /// Uncontended locks on Redis.
    Shared,
    Idempotent,
    AtMostOnce,
    TwoKeys,
    Tls,
    Network,
    Contended,
    Held,
    /// Uncontended locks across several servers.
    Redlock,
    /// Uncontended locks on PostgreSQL.
    Postgres,
    PostgresHeld,
}

use Workload::{
    AtMostOnce, Contended, Held, Idempotent, Network, Postgres, PostgresHeld, Redlock, Shared, Tls,
    TwoKeys,
};

impl Workload {
    pub(crate) const ALL: &[Workload] = &[
        Shared,
        Idempotent,
        AtMostOnce,
        TwoKeys,
        Tls,
        Network,
        Contended,
        Held,
        Redlock,
        Postgres,
        PostgresHeld,
    ];

    pub(crate) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}
