//! The names of the workloads.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Workload {
    /// Free locks, with all on the same processors.
    Shared,
    Idempotent,
    AtMostOnce,
    TwoKeys,
    Tls,
    Apart,
    Network,
    Contended,
    Held,
    /// Free locks over several servers.
    Redlock,
    Frozen,
    /// Free locks in Postgres.
    Postgres,
    PostgresHeld,
}

use Workload::{
    Apart, AtMostOnce, Contended, Frozen, Held, Idempotent, Network, Postgres, PostgresHeld,
    Redlock, Shared, Tls, TwoKeys,
};

impl Workload {
    pub(crate) const ALL: &[Workload] = &[
        Shared,
        Idempotent,
        AtMostOnce,
        TwoKeys,
        Tls,
        Apart,
        Network,
        Contended,
        Held,
        Redlock,
        Frozen,
        Postgres,
        PostgresHeld,
    ];

    pub(crate) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}
