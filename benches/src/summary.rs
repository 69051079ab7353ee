//! The first lines of the page, for readers in a hurry. All figures come from the run.

use crate::contender::Contender;
use crate::lineup::ADVISORY_LOCK;
use crate::peers::distlock::MODES;
use crate::report::{Case, Section, table};
use crate::workloads::kind::Workload::{
    self, Apart, Contended, Frozen, Held, Idempotent, Network, Postgres, PostgresHeld, Redlock,
    Shared, TwoKeys,
};

const HEAD: &str = "\
This page compares distlock with hand-written code and with other libraries. Hand-written code sends `SET NX PX`, and then a script that \
frees the lock. For two keys, it sends two scripts. For PostgreSQL, it inserts a row, and then deletes it. A speed of 1 is that of this \
code, and 2 is twice as fast. For renewals, the processor time is compared: 0.25 is four times as much. \
The hand-written code renews in batches, on Redis and on PostgreSQL.

Each row is compared with hand-written code on its own store, so the rows don't compare stores. \
The average is the geometric mean. The first three rows cover the same cases, which are those without TLS.

| mode | choose it if | speed on average | slowest case |
|---|---|---:|---|
";

const LOSSES: &str = "Readers, writers and permits, and idempotent calls on PostgreSQL, are compared with a plain lock, which does less.";

const ADVISORY: &str = "In this table, a speed of 1 is that of sqlx's advisory lock, in the same rounds. An advisory lock is only in the \
server's memory, and takes a connection while it is held. distlock commits a row, which waits for the disk.";

/// Where each mode of `choose_if` has a row. Only one of them is measured over TLS, so those cases
/// would distort the ranking.
const FREE: &[Workload] = &[Shared, Idempotent, Apart, Network];

const OTHERS: [(&str, &str, &[Workload]); 6] = [
    (
        "distlock, `wait`, two `keys`",
        "a call needs two locks at once",
        &[TwoKeys],
    ),
    (
        "distlock, `wait`, a contended lock",
        "many calls want the same lock",
        &[Contended],
    ),
    (
        "distlock, renewals (processor time)",
        "calls take longer than `ttl`",
        &[Held],
    ),
    (
        "distlock, `redlock://`",
        "locks must outlast the loss of a server",
        &[Redlock, Frozen],
    ),
    (
        "distlock, `postgres://`",
        "you have PostgreSQL, and no Redis",
        &[Postgres],
    ),
    (
        "distlock, `postgres://`, renewals (processor time)",
        "the same, with calls that take longer than `ttl`",
        &[PostgresHeld],
    ),
];

pub(crate) fn summary(sections: &[Section]) -> String {
    let modes = Contender::all().filter_map(|mode| Some((mode, mode.name, mode.choose_if?, FREE)));
    let others = OTHERS
        .into_iter()
        .filter_map(|(name, choose_if, workloads)| {
            // The first mode of distlock that is measured there.
            let mode = Contender::of(workloads[0])
                .find(|contender| contender.name.starts_with("distlock"))?;
            Some((mode, name, choose_if, workloads))
        });
    let row = |(mode, name, choose_if, workloads): (&Contender, _, _, &[Workload])| {
        let sections = sections
            .iter()
            .filter(|section| workloads.contains(&section.workload));
        let (average, slowest, place) =
            standing(sections.flat_map(|section| speeds(section, mode)).collect())?;
        Some(format!(
            "| {name} | {choose_if} | **{average:.2}** | {slowest:.2}: {place} |\n"
        ))
    };
    let rows: String = modes.chain(others).filter_map(row).collect();
    let advisory = against_advisory_lock(sections).unwrap_or_default();
    format!("{HEAD}{rows}{}{advisory}", losses(sections))
}

/// Each mode that is clearly slower than hand-written code somewhere, with its worst case.
fn losses(sections: &[Section]) -> String {
    let loss = |mode: &Contender| {
        let mut speeds: Vec<_> = sections
            .iter()
            .flat_map(|section| speeds(section, mode))
            .collect();
        speeds.retain(|(speed, _)| *speed < 0.9);
        let count = speeds.len();
        let (_, slowest, place) = standing(speeds)?;
        Some(format!(
            "| {} | {count} | {slowest:.2}: {place} |\n",
            mode.name
        ))
    };
    let rows: String = MODES.iter().filter_map(loss).collect();
    format!(
        "\n## Where distlock loses\n\n{LOSSES}\n\n| mode | cases below 0.9 | slowest case |\n|---|---:|---|\n{rows}"
    )
}

/// Each mode on PostgreSQL, with sqlx's advisory lock as the baseline. Returns `None` if that
/// workload hasn't run.
fn against_advisory_lock(sections: &[Section]) -> Option<String> {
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
        "\n### Against PostgreSQL's advisory lock\n\n{ADVISORY}\n\n{}",
        table(&lines)
    ))
}

/// The medians of a mode, with their places.
fn speeds(section: &Section, mode: &Contender) -> Vec<(f64, String)> {
    let (first, rest) = section.title.split_at(1);
    let place = |case: &Case| format!("{}{rest}, {}", first.to_lowercase(), case.name);
    let speed = |case: &Case| Some((case.speed(mode)?.median, place(case)));
    section.cases.iter().filter_map(speed).collect()
}

/// The geometric mean, and the smallest with its place.
fn standing(speeds: Vec<(f64, String)>) -> Option<(f64, f64, String)> {
    let average =
        (speeds.iter().map(|(speed, _)| speed.ln()).sum::<f64>() / speeds.len() as f64).exp();
    let (slowest, place) = speeds
        .into_iter()
        .min_by(|(one, _), (other, _)| one.total_cmp(other))?;
    Some((average, slowest, place))
}

#[cfg(test)]
mod tests {
    use super::standing;

    #[test]
    fn half_as_fast_and_twice_as_fast_is_as_fast_on_average() {
        let speeds = vec![(2.0, "here".to_owned()), (0.5, "there".to_owned())];
        assert_eq!(standing(speeds), Some((1.0, 0.5, "there".to_owned())));
        assert_eq!(standing(vec![]), None);
    }
}
