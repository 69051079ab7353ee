//! Plans which faults to inject, in what order and for how long. The plan is derived from the seed
//! and the topology.

use std::fmt;
use std::time::Duration;

use fastrand::Rng;

use crate::client::ttl;
use crate::rights;
use crate::scale::{self, scaled_millis};
use crate::settings::Topology;

/// Two sequences of faults, which run concurrently.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) of_clients: Vec<Fault>,
    pub(crate) of_servers: Vec<Fault>,
}

/// A fault, with the pause that precedes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) after: Duration,
    /// The index of the client or server to inject the fault into.
    pub(crate) victim: usize,
    pub(crate) lasts: Duration,
    pub(crate) kind: FaultKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultKind {
    /// The client is paused with SIGSTOP, and later resumed with SIGCONT.
    Stop,
    /// The client is killed with SIGKILL, and a new client replaces it.
    Kill,
    /// The client's wall clock jumps by this many seconds.
    StepClient(i64),
    /// The proxy silently holds back all traffic, and delivers it when the fault ends.
    BlackHole,
    /// Replies are delayed by this many milliseconds.
    SlowReplies(u64),
    /// Replies are first delayed as in `SlowReplies`, and then all traffic is held back as in
    /// `BlackHole`.
    SlowThenDeaf(u64),
    /// The server runs the requests, but the replies are lost, and the connections are reset.
    LostReplies,
    /// One request is delayed until after it has timed out, so later requests on other connections
    /// overtake it.
    LateRequest,
    /// The server handles a request promptly, but the reply is delayed until after the request has
    /// timed out.
    LateReply,
    /// Connections are refused.
    Refuse,
    /// The server is paused with SIGSTOP.
    Freeze,
    /// The server is killed, and restarts without its data.
    Restart,
    /// The server is killed, and restarts with the data that it had persisted shortly before.
    RestartWithData,
    /// The server shuts down gracefully, and restarts with all its data.
    ShutDown,
    /// The server is killed, and restarts after a failover.
    Crash,
    /// The server is paused with `CLIENT PAUSE`.
    Pause,
    /// The server closes all connections.
    Disconnect,
    /// The script cache is cleared with `SCRIPT FLUSH`.
    ForgetScripts,
    /// All data is deleted with `FLUSHALL`.
    Flush,
    /// The server rejects all writes that need memory.
    OutOfMemory,
    /// A table is locked exclusively, as during a migration.
    LockTable,
    /// The server runs `CHECKPOINT` and `VACUUM FULL`.
    Vacuum,
    /// This permission is revoked from the clients' user, and later restored.
    Forbid(&'static str),
    /// The server's wall clock jumps by this many seconds, and is later restored.
    StepServer(i64),
    /// A manual failover.
    Failover,
    /// The primary is partitioned from its replicas, and from the sentinels or other nodes. Clients
    /// still reach it.
    Isolate,
    /// The leader and a follower are killed or paused.
    LoseQuorum,
    /// This many sentinels are paused.
    FreezeSentinels(usize),
    /// A sentinel is killed and restarted.
    RestartSentinel,
    /// A lock's hash slot migrates slowly to another primary.
    MoveSlot,
}

impl FaultKind {
    /// Returns whether the injection code for this fault already accounts for a possible failover.
    /// It either logs the data loss itself, or doesn't need to because the fault can't lose data.
    pub(crate) fn may_replace(self) -> bool {
        use FaultKind::{Crash, Failover, Freeze, Isolate, Restart, RestartWithData, ShutDown};
        matches!(
            self,
            Freeze | Crash | Failover | Isolate | Restart | RestartWithData | ShutDown
        )
    }
}

/// The network faults. Those that are most likely to expose lease bugs are listed several times, so
/// that they are picked more often. `Refuse` must be last, because it is left out when the servers
/// share a proxy with the clients and would be cut off too.
const LINK_FAULTS: [FaultKind; 10] = [
    FaultKind::BlackHole,
    FaultKind::BlackHole,
    FaultKind::SlowReplies(0),
    FaultKind::SlowThenDeaf(0),
    FaultKind::SlowThenDeaf(0),
    FaultKind::SlowThenDeaf(0),
    FaultKind::LostReplies,
    FaultKind::LateRequest,
    FaultKind::LateReply,
    FaultKind::Refuse,
];

impl Plan {
    /// Generates enough faults for a run of length `time`. Pass the duration without applying the
    /// time scale.
    pub(crate) fn of(seed: u64, topology: Topology, clients: usize, time: Duration) -> Plan {
        let mut random = Rng::with_seed(seed);
        // Each fault takes at least a quarter of a second.
        let count = usize::try_from(time.as_millis() / 250).unwrap_or(usize::MAX) + 1;
        let of_clients = (0..count)
            .map(|_| of_client(&mut random, topology, clients))
            .collect();
        let count = if topology == Topology::File { 0 } else { count };
        let of_servers = (0..count)
            .map(|_| of_server(&mut random, topology))
            .collect();
        Plan {
            of_clients,
            of_servers,
        }
    }

    /// Removes the faults that need libfaketime. The later faults move up to fill the gaps.
    pub(crate) fn remove_clock_faults(&mut self) {
        for faults in [&mut self.of_clients, &mut self.of_servers] {
            faults.retain(|fault| {
                !matches!(
                    fault.kind,
                    FaultKind::StepClient(_) | FaultKind::StepServer(_)
                )
            });
        }
    }
}

fn of_client(random: &mut Rng, topology: Topology, clients: usize) -> Fault {
    let shares_links = matches!(topology, Topology::Sentinel | Topology::Cluster);
    let of_links = &LINK_FAULTS[..LINK_FAULTS.len() - usize::from(shares_links)];
    // The file store doesn't use the network, and all its clients share one clock.
    let kind = match random.u8(..if topology == Topology::File { 3 } else { 11 }) {
        0 | 1 => FaultKind::Stop,
        2 => FaultKind::Kill,
        3 => FaultKind::StepClient([-3_600, 3_600][random.usize(..2)]),
        _ => of_links[random.usize(..of_links.len())],
    };
    let slow = random.u64(100..380) * u64::from(scale::get());
    let kind = match kind {
        FaultKind::SlowReplies(_) => FaultKind::SlowReplies(slow),
        FaultKind::SlowThenDeaf(_) => FaultKind::SlowThenDeaf(slow),
        other => other,
    };
    let after = scaled_millis(random.u64(20..400));
    // A fault lasts between 0.2 and 2 times the ttl.
    let lasts = ttl().mul_f64(0.2 + 1.8 * random.f64());
    Fault {
        after,
        victim: random.usize(..clients),
        lasts,
        kind,
    }
}

fn of_server(random: &mut Rng, topology: Topology) -> Fault {
    let rights: &[&str] = if topology == Topology::Postgres {
        &rights::REVOKED_ON_POSTGRES
    } else {
        &rights::REVOKED
    };
    let forbidden = FaultKind::Forbid(rights[random.usize(..rights.len())]);
    let harmless: &[FaultKind] = match topology {
        Topology::Postgres => &[
            FaultKind::LockTable,
            FaultKind::Disconnect,
            FaultKind::Vacuum,
            forbidden,
        ],
        Topology::Mysql => &[
            FaultKind::LockTable,
            FaultKind::Disconnect,
            FaultKind::Vacuum,
            FaultKind::Forbid("INSERT"),
        ],
        _ if topology.has_consensus() => &[],
        _ => &[
            FaultKind::Pause,
            FaultKind::Disconnect,
            FaultKind::ForgetScripts,
            FaultKind::OutOfMemory,
            forbidden,
        ],
    };
    let more = of_topology(topology);
    let at = random.usize(..harmless.len() + more.len());
    let kind = harmless
        .iter()
        .chain(more)
        .nth(at)
        .copied()
        .unwrap_or(FaultKind::Pause);
    // Space the faults further apart on the SQL and quorum-based stores, which need more time to
    // recover.
    let pace = if topology.has_consensus() {
        4
    } else {
        1 + u32::from(matches!(topology, Topology::Postgres | Topology::Mysql))
    };
    let after = scaled_millis(random.u64(200..1_500)) * pace;
    let lasts = ttl().mul_f64(0.1 + 1.4 * random.f64());
    // `victim` ranges over 15 values, because some faults use it to choose one of the test's 15
    // lock keys.
    Fault {
        after,
        victim: random.usize(..15),
        lasts,
        kind,
    }
}

/// Returns the server faults that are specific to a topology.
fn of_topology(topology: Topology) -> &'static [FaultKind] {
    match topology {
        Topology::Single | Topology::Bare => &[
            FaultKind::Freeze,
            FaultKind::Restart,
            FaultKind::RestartWithData,
            FaultKind::ShutDown,
            FaultKind::Flush,
            FaultKind::StepServer(5),
            FaultKind::StepServer(-5),
        ],
        Topology::Sentinel => &[
            FaultKind::Failover,
            FaultKind::Failover,
            FaultKind::Freeze,
            FaultKind::Crash,
            FaultKind::Restart,
            FaultKind::Flush,
            FaultKind::Isolate,
            FaultKind::StepServer(2),
            FaultKind::StepServer(-2),
            FaultKind::FreezeSentinels(1),
            FaultKind::FreezeSentinels(2),
            FaultKind::RestartSentinel,
        ],
        Topology::Cluster => &[
            FaultKind::Failover,
            FaultKind::Failover,
            FaultKind::Freeze,
            FaultKind::Crash,
            FaultKind::Restart,
            FaultKind::Flush,
            FaultKind::Isolate,
            FaultKind::StepServer(2),
            FaultKind::StepServer(-2),
            FaultKind::MoveSlot,
            FaultKind::MoveSlot,
        ],
        // Only a minority of the servers fails at a time. A server that lost its data stays down
        // for the longest ttl.
        Topology::Redlock => &[
            FaultKind::Freeze,
            FaultKind::Freeze,
            FaultKind::Restart,
            FaultKind::ShutDown,
            FaultKind::StepServer(2),
            FaultKind::StepServer(-2),
        ],
        Topology::Postgres => &[
            FaultKind::Freeze,
            FaultKind::RestartWithData,
            FaultKind::RestartWithData,
            FaultKind::StepServer(5),
            FaultKind::StepServer(-5),
        ],
        Topology::Mysql => &[
            FaultKind::Freeze,
            FaultKind::RestartWithData,
            FaultKind::RestartWithData,
        ],
        Topology::File => &[],
        Topology::Etcd | Topology::Zookeeper => &[
            FaultKind::Freeze,
            FaultKind::RestartWithData,
            FaultKind::Isolate,
            FaultKind::LoseQuorum,
        ],
        // The last two faults hit the API server, and the others hit its etcd cluster.
        Topology::Kubernetes => &[
            FaultKind::Freeze,
            FaultKind::RestartWithData,
            FaultKind::Isolate,
            FaultKind::LoseQuorum,
            FaultKind::Pause,
            FaultKind::Crash,
        ],
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?} of {} for {} ms",
            self.kind,
            self.victim,
            self.lasts.as_millis()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_produces_the_same_fault_plan() {
        let plan = |seed| {
            format!(
                "{:?}",
                Plan::of(seed, Topology::Single, 5, Duration::from_secs(60))
            )
        };
        assert_eq!(plan(7), plan(7));
        assert_ne!(plan(7), plan(8));
    }

    #[test]
    fn a_long_fault_plan_includes_every_kind_of_fault_that_the_topology_supports() {
        for (topology, count) in [
            (Topology::Single, 21),
            (Topology::Sentinel, 23),
            (Topology::Cluster, 22),
            (Topology::Redlock, 19),
            (Topology::Postgres, 17),
            (Topology::Mysql, 16),
            (Topology::Etcd, 14),
            (Topology::Kubernetes, 16),
        ] {
            let plan = Plan::of(1, topology, 5, Duration::from_secs(600));
            let kinds = plan.of_clients.iter().chain(&plan.of_servers);
            // Compare faults by variant name, ignoring their parameters.
            let name = |fault: &Fault| {
                format!("{:?}", fault.kind)
                    .split('(')
                    .next()
                    .map(str::to_owned)
            };
            let kinds: std::collections::BTreeSet<_> = kinds.map(name).collect();
            assert_eq!(kinds.len(), count, "{topology:?}: {kinds:?}");
        }
    }
}
