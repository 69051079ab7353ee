//! The hover text that the editor shows for each argument name.

use crate::parse::names::example;

/// The reference pages. Hover text is taken from their argument tables, so it always matches the
/// documentation.
pub(super) const LOCK_PAGE: &str = include_str!("../attribute.md");
pub(super) const JOB_PAGE: &str = include_str!("../scheduled.md");

/// Returns what the argument `name` does, with an example. `page` is the attribute's reference.
pub(super) fn describe(name: &str, page: &str) -> Option<String> {
    let meaning = meaning(name, page).or_else(|| meaning(name, LOCK_PAGE))?;
    let meaning = format!("`{name}`: {}.", without_links(meaning));

    Some(match example(name) {
        "" | ".." => meaning,
        example => format!("{meaning} For example: `{name} = {example}`"),
    })
}

/// Returns the last cell of the row for an argument or a rule in the page's tables.
fn meaning<'a>(name: &str, page: &'a str) -> Option<&'a str> {
    let (_, table) = page.split_once("# Arguments")?;
    let starts = [
        format!("| [`{name}`]"),
        format!("| [`{name}(..)`]"),
        format!("| `{name}` |"),
    ];
    let is_own = |row: &&str| starts.iter().any(|start| row.starts_with(start));

    let row = table.lines().find(is_own)?;
    row.rsplit('|').nth(1).map(str::trim)
}

/// Turns `[text](#anchor)` into `text`, because a hover has no such anchor.
fn without_links(text: &str) -> String {
    let Some((before, rest)) = text.split_once("](") else {
        return text.to_owned();
    };

    let after = rest.split_once(')').map_or("", |(_, after)| after);
    before.replace('[', "") + &without_links(after)
}

#[cfg(test)]
mod tests {
    use super::{JOB_PAGE, LOCK_PAGE, describe};
    use crate::check::rules;
    use crate::parse::names::{JOB, LOCK};

    #[test]
    fn each_rule_has_a_hover() {
        for rule in rules::names() {
            assert!(describe(rule, LOCK_PAGE).is_some(), "`{rule}`");
        }
    }

    #[test]
    fn each_argument_has_a_hover() {
        for (names, page) in [(LOCK, LOCK_PAGE), (JOB, JOB_PAGE)] {
            for name in names.all() {
                let hover = describe(name, page);
                assert!(hover.is_some_and(|text| !text.contains("](")), "`{name}`");
            }
        }
    }
}
