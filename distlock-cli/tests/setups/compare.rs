//! Compares the outcomes of a release with those of a later command.
//!
//! 1. A step that worked has the same outcome later.
//! 2. A step that failed may have any outcome later. If that differs, so may the store's data. So
//!    the further steps of its row only have to keep working.
//! 3. No step repeats work, whatever the release did.
//! 4. Both have the same steps, so no row is added without a recording, or dropped unnoticed.

use std::collections::HashSet;
use std::fmt::Write;

use crate::recordings::{Step, Verdict};

pub(crate) struct Difference {
    pub(crate) row: String,
    pub(crate) step: String,
    release: String,
    old: Option<Step>,
    new: Option<Step>,
}

/// Returns the steps in which `new` breaks a rule.
pub(crate) fn differences(release: &str, old: &[Step], new: &[Step]) -> Vec<Difference> {
    let difference = |step: &Step, old: Option<&Step>, new: Option<&Step>| Difference {
        row: step.row.clone(),
        step: step.name.clone(),
        release: release.to_owned(),
        old: old.cloned(),
        new: new.cloned(),
    };
    let mut found = Vec::new();
    let mut diverged_rows = HashSet::new();
    for step in new {
        let Some(recorded) = old.iter().find(|it| it.is_same(step)) else {
            found.push(difference(step, None, Some(step)));
            continue;
        };
        let is_equal = recorded.outcome == step.outcome;
        let is_allowed = match (recorded.verdict, step.verdict) {
            (_, Verdict::Repeats) | (Verdict::Works, Verdict::Fails) => false,
            (Verdict::Works, Verdict::Works) => is_equal || diverged_rows.contains(&step.row),
            (Verdict::Fails | Verdict::Repeats, _) => true,
        };
        if !is_allowed {
            found.push(difference(step, Some(recorded), Some(step)));
        } else if !is_equal {
            diverged_rows.insert(&step.row);
        }
    }
    for recorded in old {
        if !new.iter().any(|step| step.is_same(recorded)) {
            found.push(difference(recorded, Some(recorded), None));
        }
    }
    found
}

impl Difference {
    /// Returns whether both sides have the step.
    pub(crate) fn is_recorded(&self) -> bool {
        self.old.is_some() && self.new.is_some()
    }

    pub(crate) fn repeats_work(&self) -> bool {
        let verdict = self.new.as_ref().map(|step| step.verdict);
        verdict == Some(Verdict::Repeats)
    }
}

/// Returns the differences as text, by row and step. `later` names the later command.
pub(crate) fn report(differences: &[Difference], later: &str) -> String {
    let mut sorted: Vec<_> = differences.iter().collect();
    sorted.sort_by_key(|it| &it.row);
    let mut text = String::new();
    for row in sorted.chunk_by(|one, other| one.row == other.row) {
        writeln!(text, "{}", row[0].row).unwrap();
        let mut shown = HashSet::new();
        for first in row.iter().filter(|it| shown.insert(&it.step)) {
            writeln!(text, "  {}", first.step).unwrap();
            for difference in row.iter().filter(|it| it.step == first.step) {
                text += &line(&difference.release, difference.old.as_ref());
            }
            text += &line(later, first.new.as_ref());
        }
    }
    text
}

fn line(command: &str, step: Option<&Step>) -> String {
    let Some(step) = step else {
        return format!("    {command:8} has no such step\n");
    };
    let verdict = step.verdict.word();
    let line = format!("    {command:8} {verdict:8} {}\n", step.outcome);
    match &*step.message {
        "" => line,
        message => format!("{line}{:22}{message:.300}\n", ""),
    }
}

mod tests {
    use super::*;

    /// Takes the steps of one row, and returns the names of those that differ.
    fn differing(old: &[&str], new: &[&str]) -> Vec<String> {
        let parse = |lines: &[&str]| -> Vec<Step> {
            let step = |line| Step::parse(&format!("row | {line}"));
            lines.iter().map(step).collect()
        };
        let found = differences("old", &parse(old), &parse(new));
        found.into_iter().map(|it| it.step).collect()
    }

    #[test]
    fn a_refusal_or_another_exit_code_differs() {
        let old = ["a | works | 0", "b | works | 75", "c | works | 0"];
        let new = ["a | fails | 125", "b | works | 1", "c | works | 0"];
        assert_eq!(differing(&old, &new), ["a", "b"]);
    }

    #[test]
    fn after_a_refusal_is_lifted_the_row_only_has_to_work() {
        let old = ["a | fails | 2", "b | works | 1", "c | works | 0"];
        let new = ["a | works | 0", "b | works | 0", "c | fails | 125"];
        assert_eq!(differing(&old, &new), ["c"]);
    }

    #[test]
    fn a_refusal_that_stays_excuses_nothing() {
        let old = ["a | fails | 2", "b | works | 1"];
        let new = ["a | fails | 2", "b | works | 0"];
        assert_eq!(differing(&old, &new), ["b"]);
    }

    #[test]
    fn repeated_work_always_differs_and_may_be_refused() {
        let old = ["a | fails | 125", "b | repeats | 0", "c | repeats | 0"];
        let new = ["a | repeats | 0", "b | repeats | 0", "c | fails | 125"];
        assert_eq!(differing(&old, &new), ["a", "b"]);
    }

    #[test]
    fn added_and_dropped_steps_differ() {
        let differing = differing(&["a | fails | 2"], &["b | works | 0"]);
        assert_eq!(differing, ["b", "a"]);
    }
}
