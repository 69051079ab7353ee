//! Measures many tasks that compete for one key. In some workloads, each call also locks a second,
//! uncontended key.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::kind::Workload::{self, Contended, PostgresContended, PostgresTransfers, Transfers};
use crate::Failure;
use crate::child::{Child, Setting};
use crate::report::{Case, MEDIAN, MOST, Section};
use crate::rounds::measure;
use crate::statistics::{quantile, sorted};

/// The length of an unmeasured first round, which opens the connections.
const WARM_UP: Duration = Duration::from_millis(100);

/// The tasks that compete for the hot key.
#[derive(Clone, Copy)]
struct Load {
    name: &'static str,
    processes: usize,
    /// The number of tasks in each process.
    tasks: usize,
    /// The number of additional tasks in each process, which use uncontended locks.
    others: usize,
    /// The latency to add to each round trip to the store.
    round_trip: Option<Duration>,
    /// How much longer each of PostgreSQL's flushes takes than the disk needs.
    flush_delay: Duration,
}

const CROWD: Load = Load {
    name: "64 tasks",
    processes: 4,
    tasks: 16,
    others: 0,
    round_trip: Some(Duration::from_millis(1)),
    flush_delay: Duration::ZERO,
};

const FEW: Load = Load {
    name: "4 tasks",
    tasks: 1,
    ..CROWD
};

const LOCAL: Load = Load {
    name: "64 tasks in 1 process, without a delay",
    processes: 1,
    tasks: 64,
    round_trip: None,
    ..CROWD
};

const BUSY: Load = Load {
    name: "64 tasks, beside other locks",
    others: 1,
    ..CROWD
};

/// With such a distant store, the time of a turn shows how many round trips the turn needs.
const DISTANT: Load = Load {
    name: "8 tasks, beside other locks, with a round trip of 20 ms",
    tasks: 2,
    round_trip: Some(Duration::from_millis(20)),
    ..BUSY
};

const SLOW_DISK: Load = Load {
    name: "4 tasks, with 1 ms more for each flush",
    flush_delay: Duration::from_millis(1),
    ..FEW
};

pub(super) fn run(workload: Workload, quick: bool) -> Section {
    // No wait is much longer than its round, so a short round would hide a starved caller.
    let (rounds, round) = if quick {
        (2, Duration::from_millis(300))
    } else {
        (3, Duration::from_secs(4))
    };
    let (title, loads): (_, &[Load]) = match workload {
        Contended => ("A hot key on Redis", &[CROWD, FEW, BUSY, LOCAL]),
        Transfers => ("Transfers on Redis", &[CROWD, BUSY, DISTANT]),
        PostgresContended => ("A hot key on PostgreSQL", &[CROWD, FEW, SLOW_DISK, BUSY]),
        PostgresTransfers => ("Transfers on PostgreSQL", &[CROWD]),
        _ => unreachable!("{workload:?} doesn't measure contention"),
    };

    let database = matches!(workload, PostgresContended | PostgresTransfers);
    let keys = if is_transfer(workload) { 2 } else { 1 };
    let case = |load: &Load| {
        let setting = Setting {
            servers: usize::from(!database),
            database,
            flush_delay: load.flush_delay,
            delay: load.round_trip.map(|time| time / 2),
            fellows: load.processes - 1,
            ..Setting::default()
        };
        let warm_up = |child: &mut Child| turns(child, load, keys, WARM_UP).map(drop);
        Case {
            name: load.name.to_owned(),
            measured: measure(workload, setting, rounds, warm_up, |child| {
                turns(child, load, keys, round)
            }),
        }
    };

    Section {
        workload,
        title,
        about: about(workload).to_owned(),
        figures: &[
            ("ms a turn", MEDIAN),
            ("p99 of the waits in ms", MEDIAN),
            ("longest wait in ms", MOST),
            ("µs of the server a turn", MEDIAN),
            ("ms a call on other locks", MEDIAN),
        ],
        cases: loads.iter().map(case).collect(),
    }
}

fn is_transfer(workload: Workload) -> bool {
    matches!(workload, Transfers | PostgresTransfers)
}

fn about(workload: Workload) -> &'static str {
    if is_transfer(workload) {
        "The tasks of four processes each lock the same hot key and a new key of their own, over a \
         link with a 1 ms round trip. Half of the new keys sort before the hot key. Each task \
         holds both locks for 1 ms, releases them, and pauses for 1 ms. The hand-written code \
         acquires both locks in one request, and rslock acquires them in key order. The nested \
         row acquires the hot key last."
    } else {
        "The tasks of four processes want the same lock, over a link with a 1 ms round trip. Each \
         task holds the lock for 1 ms, releases it, and pauses for 1 ms. distlock and advisory \
         locks wait in a queue. The other locks poll."
    }
}

/// Measures one round, in which each call locks `keys` keys.
fn turns(
    child: &mut Child,
    load: &Load,
    keys: usize,
    length: Duration,
) -> Result<Vec<f64>, Failure> {
    // Each round has its own hot key, so that it doesn't depend on the previous round.
    static KEYS: AtomicUsize = AtomicUsize::new(0);
    let key = KEYS.fetch_add(1, Ordering::Relaxed);
    let (tasks, others, millis) = (load.tasks, load.others, length.as_millis());
    let line = format!("turns {tasks} {others} {millis} {keys} merchant:{key}");

    let before = child.server_cpu()?;
    let answers = child.ask_all(&line)?;
    let server = child.server_cpu()? - before;
    let (mut waits, mut other_calls) = (Vec::<f64>::new(), 0.0);
    for word in answers.iter().flat_map(|answer| answer.split(' ')) {
        match word.strip_prefix("others=") {
            Some(calls) => other_calls += calls.parse::<f64>()?,
            None => waits.push(word.parse()?),
        }
    }

    // A negative value represents a wait that finished after the end of the round. Leave those
    // acquisitions out of the throughput, because there was less contention by then.
    let turns = waits.iter().filter(|wait| wait.is_sign_positive()).count();
    let waits = sorted(waits.iter().map(|wait| wait.abs() / 1e3));
    let wait = |share| quantile(&waits, share).unwrap_or_default();

    let other_time = length.as_secs_f64() * 1e3 * (others * load.processes) as f64;
    let other_call = if other_calls > 0.0 {
        other_time / other_calls
    } else {
        f64::NAN
    };

    // We can't separate the server's time for the hot key from its time for other locks.
    let server = if others == 0 { server } else { f64::NAN };
    Ok(vec![
        length.as_secs_f64() * 1e3 / turns.max(1) as f64,
        wait(0.99),
        wait(1.0),
        server / waits.len() as f64,
        other_call,
    ])
}
