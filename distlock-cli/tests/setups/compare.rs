//! Compares the outcomes of a release with those of a later version of the command. A *row* is one
//! tested setup, and a *step* is one command line that runs on it. The rules are:
//!
//! 1. A step that worked must have the same outcome in the later version.
//! 2. A step that failed may have any outcome later. If the outcome differs, the store's data
//!    may differ too, so the remaining steps of that row only have to keep working.
//! 3. No step may repeat work, regardless of what the release did.
//! 4. Both versions must have the same steps, so that nobody adds a row without a recording, or
//!    drops one by accident.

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

/// Returns the commands whose outcome in `new` breaks one of the rules at the top of this file.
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
    /// Returns whether both versions have a recorded outcome for this command.
    pub(crate) fn is_recorded(&self) -> bool {
        self.old.is_some() && self.new.is_some()
    }

    pub(crate) fn repeats_work(&self) -> bool {
        let verdict = self.new.as_ref().map(|step| step.verdict);
        verdict == Some(Verdict::Repeats)
    }
}

/// Formats the differences as a report, grouped by setup and command. `later` is the label for the
/// newer version.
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

    /// Compares the old and new outcomes of one setup's commands, and returns the names of the
    /// commands that are reported as different.
    fn differing(old: &[&str], new: &[&str]) -> Vec<String> {
        let parse = |lines: &[&str]| -> Vec<Step> {
            let step = |line| Step::parse(&format!("row | {line}"));
            lines.iter().map(step).collect()
        };
        let found = differences("old", &parse(old), &parse(new));
        found.into_iter().map(|it| it.step).collect()
    }

    #[test]
    fn a_new_failure_or_a_changed_exit_code_is_reported() {
        let old = ["a | works | 0", "b | works | 75", "c | works | 0"];
        let new = ["a | fails | 125", "b | works | 1", "c | works | 0"];
        assert_eq!(differing(&old, &new), ["a", "b"]);
    }

    #[test]
    fn after_a_fixed_command_later_commands_may_change_their_outcome_but_must_not_fail() {
        let old = ["a | fails | 2", "b | works | 1", "c | works | 0"];
        let new = ["a | works | 0", "b | works | 0", "c | fails | 125"];
        assert_eq!(differing(&old, &new), ["c"]);
    }

    #[test]
    fn a_command_that_fails_in_both_versions_does_not_hide_later_differences() {
        let old = ["a | fails | 2", "b | works | 1"];
        let new = ["a | fails | 2", "b | works | 0"];
        assert_eq!(differing(&old, &new), ["b"]);
    }

    /// Also checks that a command isn't reported if it did duplicate work in the old version and
    /// fails in the new one.
    #[test]
    fn duplicate_work_is_always_reported() {
        let old = ["a | fails | 125", "b | repeats | 0", "c | repeats | 0"];
        let new = ["a | repeats | 0", "b | repeats | 0", "c | fails | 125"];
        assert_eq!(differing(&old, &new), ["a", "b"]);
    }

    #[test]
    fn added_and_removed_command_lines_are_reported() {
        let differing = differing(&["a | fails | 2"], &["b | works | 0"]);
        assert_eq!(differing, ["b", "a"]);
    }
}
