//! Collects the outcomes of all the setups (*rows*) in one test. The outcomes are then either
//! compared with those of earlier releases, or saved as a new recording.

use std::cell::RefCell;
use std::io::Write;

use crate::compare::{differences, report};
use crate::exceptions::{EXCEPTIONS, apply};
use crate::recordings::{self, Step, Verdict};
use crate::row::Row;

/// A group of setups that are tested together. They are all skipped if the machine is missing a
/// dependency.
pub(crate) struct Table {
    name: &'static str,
    steps: RefCell<Vec<Step>>,
}

impl Table {
    pub(crate) fn new(name: &'static str) -> Table {
        Table {
            name,
            steps: RefCell::default(),
        }
    }

    /// Adds a setup whose commands use `url` as their `DISTLOCK_URL`.
    pub(crate) fn row(&self, name: &str, url: impl Into<String>) -> Row<'_> {
        Row::new(self, format!("{}: {name}", self.name), url.into())
    }

    /// Records the outcome of a command line. If the same line runs more than once in a setup, the
    /// repeats get a suffix such as `#2` to keep the names unique.
    pub(crate) fn push(&self, mut step: Step) {
        let mut steps = self.steps.borrow_mut();
        let line = step.name.clone();
        let mut count = 1;
        while steps.iter().any(|other| other.is_same(&step)) {
            count += 1;
            step.name = format!("{line} #{count}");
        }
        steps.push(step);
    }

    /// Finishes the test. Fails if the CLI behaved differently from an earlier release, unless the
    /// difference is listed in `exceptions.rs`.
    pub(crate) fn finish(&self) {
        let mut steps = self.steps.take();
        steps.sort_by(|one, other| one.row.cmp(&other.row));
        match std::env::var("SETUPS_RECORD") {
            Ok(release) => self.record(&release, steps),
            Err(_) => self.compare(&steps),
        }
    }

    fn record(&self, release: &str, steps: Vec<Step>) {
        // Print the error messages, so that the test's author can tell whether the release really
        // rejected a setup or the test itself has a mistake.
        for step in steps.iter().filter(|step| step.verdict != Verdict::Works) {
            let _ = writeln!(std::io::stderr(), "{step}\n    {}", step.message);
        }
        recordings::replace(release, self.name, steps);
    }

    fn compare(&self, today: &[Step]) {
        let mut found = Vec::new();
        for release in recordings::releases() {
            let mut recorded = recordings::read(&release);
            recorded.retain(|step| step.table() == self.name);
            found.extend(differences(&release, &recorded, today));
        }
        let exceptions = EXCEPTIONS.iter();
        let exceptions = exceptions.filter(|it| recordings::table_of(it.row) == self.name);
        let stale = apply(exceptions, &mut found);
        assert!(
            found.is_empty() && stale.is_empty(),
            "today's command differs from a release:\n\n{}{}\n\
             Make it work again. If the set-up was unsafe, give the reason in exceptions.rs.\n\
             After a change to the rows, run `cargo xtask setups {}`.",
            report(&found, "today"),
            stale.concat(),
            recordings::releases().join(" ")
        );
        // Use `--nocapture` to see the current outcomes.
        for step in today {
            println!("{step}");
        }
    }
}
