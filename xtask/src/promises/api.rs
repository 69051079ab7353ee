//! Finds the unannounced breaks in a report of `cargo-semver-checks`.
//!
//! The report has a section for each lint that failed, which ends with one line for each item:
//!
//! ```text
//! --- failure trait_method_missing: pub trait method removed or renamed ---
//! ..
//! Failed in:
//!   method revoke of trait Store, previously in file /distlock/src/store.rs:12
//! ```

use super::changelog::{Announced, HOW_TO_ANNOUNCE};

/// Accepts the report of a failed comparison only if the changelog announces every break in it.
pub(super) fn accept_announced(report: &str, announced: &Announced) -> Result<(), String> {
    let failures: Vec<_> = report.split("--- failure ").skip(1).map(parse).collect();
    if failures.is_empty() || failures.iter().any(|(_, items)| items.is_empty()) {
        return Err(format!("cargo-semver-checks has failed:\n{report}"));
    }

    let mut unannounced = Vec::new();
    for (lint, items) in failures {
        for item in items {
            if !announced.covers(&without_paths(item), "") {
                unannounced.push(format!("{lint}: {item}"));
            }
        }
    }

    if unannounced.is_empty() {
        Ok(())
    } else {
        Err(format!("{}\n{HOW_TO_ANNOUNCE}", unannounced.join("\n")))
    }
}

/// Returns the name of a section's lint, and the items that violate it.
fn parse(section: &str) -> (&str, Vec<&str>) {
    let lint = section.split(':').next().unwrap_or_default();
    let items = section
        .lines()
        .skip_while(|line| *line != "Failed in:")
        .skip(1)
        .take_while(|line| !line.is_empty());
    (lint, items.map(str::trim).collect())
}

/// Removes the paths of source files, because a folder can have the name of an announced item.
fn without_paths(item: &str) -> String {
    let words: Vec<_> = item.split(' ').filter(|it| !it.contains('/')).collect();
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::accept_announced;
    use crate::promises::changelog::tests::announcing;

    /// Three sections of a report from `cargo-semver-checks` 0.44.
    const REPORT: &str = include_str!("report.txt");
    const ALL: &str = "`LockManager::from_env`, `Refusal::kind`, `backend`";

    #[test]
    fn announced_breaks_are_accepted() {
        assert_eq!(accept_announced(REPORT, &announcing(ALL)), Ok(()));
    }

    #[test]
    fn each_unannounced_break_is_rejected() {
        for name in ["from_env", "kind", "backend"] {
            // Announce a folder from the report's paths instead.
            let others = announcing(&(ALL.replace(name, "other") + ", `src`"));
            let error = accept_announced(REPORT, &others).err().unwrap_or_default();
            assert!(
                error.lines().count() == 2 && error.contains(name),
                "{error}"
            );
        }
    }

    #[test]
    fn a_report_that_lists_no_items_is_rejected() {
        let reworded = REPORT.replace("Failed in:", "Items:");
        for report in ["error: unsupported rustdoc format", &reworded] {
            assert!(accept_announced(report, &announcing(ALL)).is_err());
        }
    }
}
