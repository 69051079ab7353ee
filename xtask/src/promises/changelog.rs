//! Reads which breaks `CHANGELOG.md` announces.
//!
//! An upgrade step announces a break by listing the item in backticks after `Affects:`, up to the
//! end of the paragraph. A name anywhere else doesn't count, because a step also names the items
//! that users should switch to.
//!
//! `tests/macro_parity` includes this file, so it can't import anything from this crate.

/// The most recent commit that we treat as a release.
pub(crate) const RELEASED: &str = "811a8fcb";

const MARKER: &str = "Affects:";

pub(crate) const HOW_TO_ANNOUNCE: &str = "If users gain from these breaks, add an upgrade step to \
    CHANGELOG.md, and list each item in backticks after `Affects:`. Otherwise, undo them.";

/// The items that the upgrade steps from the last release list, such as `Store::revoke`.
pub(crate) struct Announced(pub(crate) Vec<String>);

impl Announced {
    pub(crate) fn parse(changelog: &str) -> Announced {
        let heading = format!("### Upgrade steps from `{RELEASED}`");
        let steps: Vec<_> = changelog
            .lines()
            .skip_while(|line| *line != heading)
            .skip(1)
            .take_while(|line| !line.starts_with("## ") && !line.starts_with("### "))
            .map(str::trim)
            .collect();

        let mut names = Vec::new();
        for paragraph in steps.split(|line| line.is_empty()) {
            if let Some((_, list)) = paragraph.join(" ").split_once(MARKER) {
                names.extend(list.split('`').skip(1).step_by(2).map(str::to_owned));
            }
        }
        Announced(names)
    }

    /// Returns whether a tool's report of a break names an announced item.
    ///
    /// Tools word their reports in many ways, such as "method revoke of trait Store". Therefore,
    /// `subject` must contain the last segment of the item's path as a whole word, and the other
    /// segments may be in either `subject` or `context`.
    pub(crate) fn covers(&self, subject: &str, context: &str) -> bool {
        self.0.iter().any(|name| {
            let mut segments = name.rsplit("::");
            segments.next().is_some_and(|last| has_word(subject, last))
                && segments.all(|owner| has_word(subject, owner) || has_word(context, owner))
        })
    }
}

fn has_word(text: &str, word: &str) -> bool {
    // The names of Cargo features contain hyphens.
    let is_in_word = |it: char| it.is_alphanumeric() || it == '_' || it == '-';
    !word.is_empty() && text.split(|it| !is_in_word(it)).any(|it| it == word)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::{Announced, RELEASED};

    /// Returns the announcements of a changelog whose only step affects `names`.
    pub(crate) fn announcing(names: &str) -> Announced {
        Announced::parse(&format!(
            "### Upgrade steps from `{RELEASED}`\n\n1. Do this.\n\n   Affects: {names}.\n"
        ))
    }

    #[test]
    fn only_the_lists_in_the_steps_from_the_last_release_announce_a_break() {
        let changelog = format!(
            "Affects: `before`.\n\n\
             ### Upgrade steps from `{RELEASED}`\n\n\
             #### Found by the compiler\n\n\
             1. Call `replacement` instead.\n\n   Affects: `A::one`,\n   `two`.\n\n\
             2. Call `another`.\n\n   Affects: the `thr-ee` feature.\n\n\
             ### Upgrade steps from `0000000`\n\nAffects: `older`.\n"
        );
        assert_eq!(Announced::parse(&changelog).0, ["A::one", "two", "thr-ee"]);
        assert_eq!(Announced::parse("Affects: `A::one`.").0, [""; 0]);
    }

    #[test]
    fn an_announcement_covers_only_the_item_that_it_names() {
        let announced = announcing("`Store::revoke`, `zookeeper`");
        assert!(announced.covers("method revoke of trait Store", ""));
        assert!(announced.covers("no method `revoke`", "impl Store for Mine"));

        assert!(!announced.covers("method revoke_token of trait Store", ""));
        assert!(!announced.covers("LockManager::revoke", ""));
        assert!(!announced.covers("Store::release", "Store::revoke is similar"));
        assert!(!announced.covers("zookeeper-tls", ""));
    }
}
