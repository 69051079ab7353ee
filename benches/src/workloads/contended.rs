//! Measures many tasks that compete for one key. In some workloads, each call also locks a second,
//! uncontended key.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::kind::Workload::{self, Contended, PostgresContended, PostgresTransfers, Transfers};
use crate::Failure;
use crate::child::{Child, Setting};
use crate::report::{Case, MEDIAN, Section};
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
    /// Whether to add 1 ms of latency to each round trip to the store.
    is_remote: bool,
    /// The prefix of each call's second key, if it has one. The prefix determines whether that key
    /// sorts before or after the hot key, which starts with `merchant`.
    other: Option<&'static str>,
}

const CROWD: Load = Load {
    name: "64 tasks",
    processes: 4,
    tasks: 16,
    is_remote: true,
    other: None,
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
    is_remote: false,
    other: None,
};

const HOT_FIRST: Load = Load {
    name: "The hot key sorts first",
    other: Some("shopper"),
    ..CROWD
};

const HOT_LAST: Load = Load {
    name: "The hot key sorts last",
    other: Some("customer"),
    ..CROWD
};

pub(super) fn run(workload: Workload, quick: bool) -> Section {
    let (rounds, round) = if quick {
        (2, Duration::from_millis(300))
    } else {
        (5, Duration::from_secs(1))
    };
    let (title, loads): (_, &[Load]) = match workload {
        Contended => ("A hot key on Redis", &[CROWD, FEW, LOCAL]),
        Transfers => ("Transfers on Redis", &[HOT_FIRST, HOT_LAST]),
        PostgresContended => ("A hot key on PostgreSQL", &[CROWD, FEW]),
        PostgresTransfers => ("Transfers on PostgreSQL", &[HOT_FIRST, HOT_LAST]),
        _ => unreachable!("{workload:?} doesn't measure contention"),
    };

    let database = matches!(workload, PostgresContended | PostgresTransfers);
    let case = |load: &Load| {
        let setting = Setting {
            servers: usize::from(!database),
            database,
            delay: load.is_remote.then_some(Duration::from_micros(500)),
            fellows: load.processes - 1,
            ..Setting::default()
        };
        let warm_up = |child: &mut Child| turns(child, load, WARM_UP).map(drop);
        Case {
            name: load.name.to_owned(),
            measured: measure(workload, setting, rounds, warm_up, |child| {
                turns(child, load, round)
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
            ("µs of the server a turn", MEDIAN),
        ],
        cases: loads.iter().map(case).collect(),
    }
}

fn about(workload: Workload) -> &'static str {
    if matches!(workload, Transfers | PostgresTransfers) {
        "64 tasks in four processes each lock the same hot key and a new key of their own, over a \
         link with a 1 ms round trip. Each task holds both locks for 1 ms, releases them, and \
         pauses for 1 ms. The hand-written code acquires both locks in one request, and rslock \
         acquires them in key order. The nested row acquires the hot key last."
    } else {
        "The tasks of four processes want the same lock, over a link with a 1 ms round trip. Each \
         task holds the lock for 1 ms, releases it, and pauses for 1 ms. distlock and advisory \
         locks wait in a queue. The other locks poll."
    }
}

/// Measures one round.
fn turns(child: &mut Child, load: &Load, length: Duration) -> Result<Vec<f64>, Failure> {
    // Each round has its own hot key, so that it doesn't depend on the previous round.
    static KEYS: AtomicUsize = AtomicUsize::new(0);
    let key = KEYS.fetch_add(1, Ordering::Relaxed);
    let mut line = format!("turns {} {} merchant:{key}", load.tasks, length.as_millis());
    line.extend(load.other.into_iter().flat_map(|prefix| [" ", prefix]));

    let before = child.server_cpu()?;
    let answers = child.ask_all(&line)?;
    let server = child.server_cpu()? - before;
    let waits = answers
        .iter()
        .flat_map(|answer| answer.split(' '))
        .map(str::parse)
        .collect::<Result<Vec<f64>, _>>()?;

    // A negative value represents a wait that finished after the end of the round. Leave those
    // acquisitions out of the throughput, because there was less contention by then.
    let turns = waits.iter().filter(|wait| wait.is_sign_positive()).count();
    let p99 = quantile(&sorted(waits.iter().map(|wait| wait.abs())), 0.99).unwrap_or_default();
    Ok(vec![
        length.as_secs_f64() * 1e3 / turns.max(1) as f64,
        p99 / 1e3,
        server / waits.len() as f64,
    ])
}
