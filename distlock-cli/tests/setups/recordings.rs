//! Reads and writes `recorded.txt`, which stores how each release behaved. The file has one line
//! for each *step*, which is a command line that runs on one tested setup (a *row*). If the
//! releases differ on a step, there is one line per outcome, and each line ends with the releases
//! that had that outcome.
//!
//! ```text
//! # Releases: 2e3d392 33a606b 82ecc60
//! redis: a TCP relay | run held JOB | works | exit 75, runs 0
//! redis: a proxy | run k JOB | fails | exit 69, runs 0 | only 2e3d392
//! redis: a proxy | run k JOB | works | exit 0, runs 1 | only 33a606b 82ecc60
//! ```

use std::collections::BTreeMap;
use std::fmt::{self, Display, Write};
use std::fs;
use std::sync::Mutex;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/setups/recorded.txt");

const HEADER: &str = "# Written by `cargo xtask setups`: row | step | verdict | outcome\n";
const RELEASES: &str = "# Releases: ";
const ONLY: &str = " | only ";

#[derive(Clone)]
pub(crate) struct Step {
    /// The name of the tested setup, in the form `table: row`.
    pub(crate) row: String,
    pub(crate) name: String,
    pub(crate) verdict: Verdict,
    pub(crate) outcome: String,
    /// The command's diagnostic output. It is shown in reports, but isn't recorded or compared.
    pub(crate) message: String,
}

/// Classifies the outcome of a command. The variants are ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    /// The command did its work or gave a normal response, such as "the lock is busy".
    Works,
    /// The command reported an error, lost its lock, or did nothing.
    Fails,
    /// The wrapped program ran twice when it should have run only once.
    Repeats,
}

impl Verdict {
    pub(crate) fn of(has_worked: bool) -> Verdict {
        if has_worked {
            Verdict::Works
        } else {
            Verdict::Fails
        }
    }

    pub(crate) fn word(self) -> &'static str {
        match self {
            Verdict::Works => "works",
            Verdict::Fails => "fails",
            Verdict::Repeats => "repeats",
        }
    }
}

impl Step {
    pub(crate) fn parse(line: &str) -> Step {
        let [row, name, word, outcome] = line.split(" | ").collect::<Vec<_>>()[..] else {
            panic!("this is no recorded step: {line}");
        };
        let mut verdicts = [Verdict::Works, Verdict::Fails, Verdict::Repeats].into_iter();
        Step {
            row: row.to_owned(),
            name: name.to_owned(),
            verdict: verdicts.find(|it| it.word() == word).expect(line),
            outcome: outcome.to_owned(),
            message: String::new(),
        }
    }

    pub(crate) fn is_same(&self, other: &Step) -> bool {
        self.row == other.row && self.name == other.name
    }

    pub(crate) fn table(&self) -> &str {
        table_of(&self.row)
    }
}

impl Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = self.verdict.word();
        let Step { row, name, .. } = self;
        write!(f, "{row} | {name} | {verdict} | {}", self.outcome)
    }
}

pub(crate) fn table_of(row: &str) -> &str {
    row.split_once(": ").map_or(row, |(table, _)| table)
}

/// Returns the commit hashes of the releases whose outcomes have been recorded.
pub(crate) fn releases() -> Vec<String> {
    read_all().into_keys().collect()
}

pub(crate) fn read(release: &str) -> Vec<Step> {
    read_all().remove(release).unwrap_or_default()
}

/// Overwrites a release's recorded outcomes for one group of setups.
pub(crate) fn replace(release: &str, table: &str, new: Vec<Step>) {
    static WRITER: Mutex<()> = Mutex::new(());
    let _writer = WRITER.lock().unwrap();

    let mut recordings = read_all();
    let steps = recordings.entry(release.to_owned()).or_default();
    steps.retain(|step| step.table() != table);
    steps.extend(new);

    fs::write(FILE, to_text(&recordings)).unwrap();
}

/// The recorded command lines and their outcomes, by release.
type Recordings = BTreeMap<String, Vec<Step>>;

fn read_all() -> Recordings {
    let text = fs::read_to_string(FILE).unwrap();
    let all = text.lines().find_map(|line| line.strip_prefix(RELEASES));
    let all = all.expect("the file lists its releases");

    let mut recordings = Recordings::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let (step, releases) = line.split_once(ONLY).unwrap_or((line, all));
        let step = Step::parse(step);
        for release in releases.split(' ') {
            let steps = recordings.entry(release.to_owned()).or_default();
            steps.push(step.clone());
        }
    }
    recordings
}

fn to_text(recordings: &Recordings) -> String {
    // For each command line, group together the releases that had the same outcome. Preserve the
    // order of the commands within each setup.
    let mut merged: Vec<(&Step, BTreeMap<String, Vec<&str>>)> = Vec::new();
    for (release, steps) in recordings {
        for step in steps {
            let known = merged.iter().position(|(other, _)| other.is_same(step));
            if known.is_none() {
                merged.push((step, BTreeMap::new()));
            }

            let index = known.unwrap_or(merged.len() - 1);
            let (_, outcomes) = &mut merged[index];
            outcomes.entry(step.to_string()).or_default().push(release);
        }
    }
    merged.sort_by_key(|&(step, _)| &step.row);

    let all: Vec<_> = recordings.keys().map(String::as_str).collect();
    let mut text = format!("{HEADER}{RELEASES}{}\n", all.join(" "));
    for (line, releases) in merged.into_iter().flat_map(|(_, outcomes)| outcomes) {
        if releases == all {
            writeln!(text, "{line}").unwrap();
        } else {
            writeln!(text, "{line}{ONLY}{}", releases.join(" ")).unwrap();
        }
    }
    text
}

mod tests {
    use super::*;
    use crate::compare::{differences, report};
    use crate::exceptions::EXCEPTIONS;

    /// Known regressions. These setups worked in one release (33a606b) and broke in a later one
    /// (2e3d392).
    const REGRESSIONS: &[&str] = &[
        "file: a folder named MSSQL$PROD",
        "flags: --quiet beside variables of the application",
        "names: the prefix Acme Corp: in the variable",
        "postgres: a name that moves to a standby",
        "postgres: hidden pg_proc, and no INSERT on results",
        "postgres: the schema app$prod",
        "redis: a name that moves to a replica",
        "redis: a sharding proxy that refuses a script without a key",
        "tmpfs: no free inodes",
        "zookeeper: a root with the rights crw",
    ];

    /// Checks that the comparison detects real regressions. Run with `--nocapture` to see them.
    #[test]
    fn comparing_two_earlier_releases_detects_their_known_regressions() {
        let found = differences("33a606b", &read("33a606b"), &read("2e3d392"));
        println!("{}", report(&found, "2e3d392"));
        for row in REGRESSIONS {
            let is_found = found.iter().any(|it| it.row == *row && it.is_recorded());
            assert!(is_found, "nothing is found in `{row}`");
        }
    }

    #[test]
    fn parsing_and_serializing_the_recordings_reproduces_the_file() {
        assert!(to_text(&read_all()) == fs::read_to_string(FILE).unwrap());
    }

    /// Catches typos in an exception's table name. Such an exception would otherwise be silently
    /// ignored, because each test only applies the exceptions for its own table.
    #[test]
    fn each_exception_refers_to_a_recorded_setup_and_gives_a_reason() {
        let steps: Vec<_> = releases().iter().flat_map(|it| read(it)).collect();
        for exception in EXCEPTIONS {
            let is_recorded = steps.iter().any(|step| step.row == exception.row);
            let has_reason = !exception.reason.is_empty();
            assert!(is_recorded && has_reason, "{}", exception.row);
        }
    }
}
