//! The tables that compare distlock with a workload's second baseline.

use crate::contender::Contender;
use crate::lineup::{ADVISORY_LOCK, RENEWING_LOCK};
use crate::report::{Section, table};
use crate::workloads::kind::Workload::{Postgres, Shared};

const ADVISORY: &str = "\
## Against PostgreSQL's advisory lock

In this table, a speed of 1 is that of sqlx's advisory lock, in the same rounds. An advisory lock is only in the \
server's memory, and takes a connection while it is held. distlock commits a row, which waits for the disk.";

const RENEWING: &str = "\
## Against a Redis lock with a renewal task

In this table, a speed of 1 is that of the hand-written lock that spawns a renewal task for each call, in the same rounds.";

/// Returns a Markdown table with the speed of each distlock mode relative to the second baseline,
/// or `None` if the workload has only one baseline.
pub(crate) fn to_markdown(section: &Section) -> Option<String> {
    let (baseline, introduction) = match section.workload {
        Shared => (RENEWING_LOCK, RENEWING),
        Postgres => (ADVISORY_LOCK, ADVISORY),
        _ => return None,
    };

    let mut head = vec!["mode".to_owned()];
    head.extend(section.cases.iter().map(|case| case.name.clone()));

    let mut lines = vec![head];
    for mode in Contender::of(section.workload).filter(|it| it.name.starts_with("distlock")) {
        let mut line = vec![mode.name.to_owned()];
        for case in &section.cases {
            let speed = case.speed_against(&baseline, mode);
            line.push(speed.map_or_else(String::new, |speed| format!("**{:.2}**", speed.median)));
        }
        lines.push(line);
    }

    Some(format!("{introduction}\n\n{}", table(&lines)))
}
