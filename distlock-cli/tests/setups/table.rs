//! Collects the outcomes of all the setups (*rows*) in one test, and compares them with the table's
//! file in `expected/`. That file has one line for each step:
//!
//! ```text
//! a TCP relay | run held JOB | exit 75, runs 0
//! ```

use std::cell::RefCell;
use std::fmt::Write;
use std::{env, fs};

use crate::row::Row;

const EXPECTED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/setups/expected");

/// A group of setups that are tested together. They are all skipped if the machine is missing a
/// dependency.
pub(crate) struct Table {
    name: &'static str,
    steps: RefCell<Vec<Step>>,
}

pub(crate) struct Step {
    pub(crate) row: String,
    pub(crate) name: String,
    pub(crate) outcome: String,
    /// The command's diagnostic output. It is shown in reports, but isn't compared.
    pub(crate) message: String,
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
        Row::new(self, name.to_owned(), url.into())
    }

    /// Records the outcome of a command line. If the same line runs more than once in a setup, the
    /// repeats get a suffix such as `#2` to keep the names unique.
    pub(crate) fn push(&self, mut step: Step) {
        let mut steps = self.steps.borrow_mut();
        let line = step.name.clone();
        let mut count = 1;
        while steps
            .iter()
            .any(|it| it.row == step.row && it.name == step.name)
        {
            count += 1;
            step.name = format!("{line} #{count}");
        }
        steps.push(step);
    }

    /// Finishes the test. Fails unless exactly the expected steps ran, with the expected outcomes.
    pub(crate) fn finish(&self) {
        let mut steps = self.steps.take();
        steps.sort_by(|one, other| one.row.cmp(&other.row));

        let file = format!("{EXPECTED}/{}.txt", self.name.replace(' ', "_"));
        let report = differences(&fs::read_to_string(&file).unwrap_or_default(), &steps);

        if env::var("OVERWRITE").is_ok_and(|value| value == "true") {
            let lines: Vec<_> = steps.iter().map(Step::line).collect();
            fs::write(&file, lines.join("\n") + "\n").unwrap();
            print!("{report}");
            return;
        }
        assert!(
            report.is_empty(),
            "the outcomes differ from {file}:\n\n{report}\n\
             If the change is intended, accept it with OVERWRITE=true."
        );
    }
}

impl Step {
    fn line(&self) -> String {
        format!("{} | {} | {}", self.row, self.name, self.outcome)
    }
}

/// Lists the expected lines that no step produced, and then the steps that weren't expected.
fn differences(expected: &str, steps: &[Step]) -> String {
    let actual: Vec<_> = steps.iter().map(Step::line).collect();
    let mut report = String::new();

    for line in expected.lines() {
        if !actual.iter().any(|it| it == line) {
            writeln!(report, "- {line}").unwrap();
        }
    }

    for (step, line) in steps.iter().zip(&actual) {
        if !expected.lines().any(|it| it == line) {
            writeln!(report, "+ {line}\n    {:.300}", step.message).unwrap();
        }
    }
    report
}

#[test]
fn changed_missing_and_added_steps_are_reported() {
    let step = |name: &str, outcome: &str| Step {
        row: "row".to_owned(),
        name: name.to_owned(),
        outcome: outcome.to_owned(),
        message: "why".to_owned(),
    };
    let expected = "row | same | 0\nrow | changed | 0\nrow | missing | 0\n";
    let steps = [step("same", "0"), step("changed", "2"), step("added", "0")];

    assert_eq!(
        differences(expected, &steps),
        "- row | changed | 0\n- row | missing | 0\n\
         + row | changed | 2\n    why\n+ row | added | 0\n    why\n"
    );
}
