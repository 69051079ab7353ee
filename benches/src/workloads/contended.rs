//! Many tasks that take turns on one key.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::kind::Workload;
use crate::Failure;
use crate::child::{Child, Setting};
use crate::report::{Case, MEDIAN, Section};
use crate::rounds::measure;
use crate::statistics::{quantile, sorted};

pub(super) fn run(quick: bool) -> Section {
    let (rounds, round) = if quick {
        (2, Duration::from_millis(600))
    } else {
        (5, Duration::from_millis(1_200))
    };
    let case = |(processes, tasks, name): (usize, usize, &str)| {
        let setting = Setting {
            servers: 1,
            fellows: processes - 1,
            ..Setting::default()
        };
        let measured = measure(
            Workload::Contended,
            setting,
            rounds,
            |_| Ok(()),
            |child| turns(child, tasks, round),
        );
        Case {
            name: name.to_owned(),
            measured,
        }
    };
    Section {
        workload: Workload::Contended,
        title: "A lock that 64 tasks want",
        about: "The tasks of one process, or of four, want the same lock. Each holds it for 1 ms, frees it, pauses for 1 ms, and asks again. \
                distlock waits in its queue. The others ask again and again, every millisecond if they have an option for that."
            .to_owned(),
        figures: &[("ms a turn", MEDIAN), ("p99 of the waits in ms", MEDIAN), ("µs of Redis a turn", MEDIAN)],
        cases: [(1, 64, "1 process"), (4, 16, "4 processes")].map(case).into(),
    }
}

fn turns(child: &mut Child, tasks: usize, length: Duration) -> Result<Vec<f64>, Failure> {
    // Each round has a key of its own, since a try that time cuts short may still take it.
    static KEYS: AtomicUsize = AtomicUsize::new(0);
    let key = KEYS.fetch_add(1, Ordering::Relaxed);
    let before = child.server_cpu()?;
    let answers = child.ask_all(&format!(
        "turns {tasks} {} contended:{key}",
        length.as_millis()
    ))?;
    let server = child.server_cpu()? - before;
    let waits = answers
        .iter()
        .flat_map(|answer| answer.split(' '))
        .map(str::parse)
        .collect::<Result<Vec<f64>, _>>()?;
    // Waits that time cut short are negative, and count as long as they lasted.
    let turns = waits.iter().filter(|wait| **wait >= 0.0).count().max(1) as f64;
    let p99 = quantile(&sorted(waits.iter().map(|wait| wait.abs())), 0.99).unwrap_or_default();
    Ok(vec![
        length.as_secs_f64() * 1e3 / turns,
        p99 / 1e3,
        server / turns,
    ])
}
