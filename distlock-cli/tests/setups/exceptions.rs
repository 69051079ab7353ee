//! Lists the cases in which the current command intentionally behaves differently from a release.
//!
//! Add an exception only if the release's behavior was unsafe, or if the release silently ignored
//! an input. Mentioning the change in the changelog isn't enough to justify one.

use crate::compare::Difference;

pub(crate) const EXCEPTIONS: &[Exception] = &[];

pub(crate) struct Exception {
    pub(crate) row: &'static str,
    steps: &'static [&'static str],
    /// Why the release's outcome was unsafe.
    pub(crate) reason: &'static str,
}

/// Removes the differences that are listed as exceptions. Duplicate work and missing recordings are
/// never removed. Returns an error message for each exception that is no longer needed because its
/// command now behaves as it did in the releases.
pub(crate) fn apply<'a>(
    exceptions: impl IntoIterator<Item = &'a Exception>,
    differences: &mut Vec<Difference>,
) -> Vec<String> {
    let mut stale = Vec::new();
    for Exception { row, steps, .. } in exceptions {
        for step in *steps {
            let count = differences.len();
            differences.retain(|it| {
                let is_named = it.row == *row && it.step == *step;
                !is_named || !it.is_recorded() || it.repeats_work()
            });
            if differences.len() == count {
                stale.push(format!("{row}\n  {step}\n    has a stale exception\n"));
            }
        }
    }
    stale
}

mod tests {
    use super::*;
    use crate::compare::differences;
    use crate::recordings::Step;

    #[test]
    fn exceptions_apply_only_to_the_listed_commands_and_never_to_duplicate_work() {
        let steps = |lines: [&str; 4]| lines.map(|line| Step::parse(&format!("row | {line}")));
        let old = steps([
            "a | works | 0",
            "b | works | 0",
            "c | works | 0",
            "d | works | 0",
        ]);
        let new = steps([
            "a | fails | 2",
            "b | fails | 2",
            "c | repeats | 0",
            "d | works | 0",
        ]);
        let exception = Exception {
            row: "row",
            steps: &["a", "c", "d"],
            reason: "it was unsafe",
        };
        let mut found = differences("old", &old, &new);
        let stale = apply([&exception], &mut found);
        let left: Vec<_> = found.iter().map(|it| &it.step).collect();
        assert_eq!(left, ["b", "c"]);
        assert_eq!(stale.len(), 2, "{stale:?}");
    }
}
