//! The table that compares distlock with PostgreSQL's advisory lock.

use crate::lineup::ADVISORY_LOCK;
use crate::peers::distlock::MODES;
use crate::report::{Section, table};
use crate::workloads::kind::Workload::Postgres;

const ADVISORY: &str = "In this table, a speed of 1 is that of sqlx's advisory lock, in the same rounds. An advisory lock is only in the \
server's memory, and takes a connection while it is held. distlock commits a row, which waits for the disk.";

/// Each mode on PostgreSQL, with sqlx's advisory lock as the baseline. Returns `None` if that
/// workload hasn't run.
pub(crate) fn against_advisory_lock(sections: &[Section]) -> Option<String> {
    let section = sections
        .iter()
        .find(|section| section.workload == Postgres)?;
    let mut head = vec!["mode".to_owned()];
    head.extend(section.cases.iter().map(|case| case.name.clone()));
    let mut lines = vec![head];
    for mode in MODES
        .iter()
        .filter(|mode| mode.workloads.contains(&Postgres))
    {
        let mut line = vec![mode.name.to_owned()];
        for case in &section.cases {
            let speed = case.speed_against(&ADVISORY_LOCK, mode);
            line.push(speed.map_or_else(String::new, |speed| format!("**{:.2}**", speed.median)));
        }
        lines.push(line);
    }
    Some(format!(
        "## Against PostgreSQL's advisory lock\n\n{ADVISORY}\n\n{}",
        table(&lines)
    ))
}
