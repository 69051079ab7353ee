//! A lock that takes part in the comparison.

use crate::workloads::kind::Workload;

pub(crate) struct Contender {
    pub(crate) name: &'static str,
    pub(crate) workloads: &'static [Workload],
    /// The entry point of the contender's process. It gets the URLs of the servers.
    pub(crate) serve: fn(&[String]),
    /// Whether the process has a log subscriber, as every service has.
    pub(crate) has_subscriber: bool,
}

impl Contender {
    pub(crate) const fn new(
        name: &'static str,
        workloads: &'static [Workload],
        serve: fn(&[String]),
    ) -> Contender {
        Contender {
            name,
            workloads,
            serve,
            has_subscriber: true,
        }
    }
}
