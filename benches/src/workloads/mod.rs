//! What is measured. Each workload is a section of the page.

mod free;
mod contended;
mod held;

use crate::report::Section;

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

    pub(crate) fn run(self, quick: bool) -> Section {
        match self {
            Shared | Idempotent | AtMostOnce | TwoKeys | Tls | Apart | Network | Redlock
            | Frozen | Postgres => free::run(self, quick),
            Contended => contended::run(quick),
            Held | PostgresHeld => held::run(self, quick),
        }
    }
}
