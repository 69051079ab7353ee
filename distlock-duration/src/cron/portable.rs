//! Rewrites a weekday field so that all versions of `croner` interpret it the same way.
//!
//! Each application's lock file determines which version of `croner` it uses, but all replicas of a
//! job must agree on its due times. The rewritten expression is passed only to `croner`. Jobs save
//! the expression that the user wrote.
//!
//! | Entry | In 5.1.0 | In 5.1.3 | Rewritten |
//! |---|---|---|---|
//! | `MON/2` | ends on Sunday | ends on Saturday | `MON-7/2` |
//! | `MON-FRIL` | invalid | `MON-FRI#L` | `MON-FRI#L` |
//! | `FRI#2L`, `FRILL` | `FRI#L` | invalid | `FRI#L` |

/// Rewrites the last of several fields. Returns `None` if an entry has an invalid suffix.
pub(super) fn rewrite(text: &str) -> Option<String> {
    let Some((other_fields, weekday)) = text.rsplit_once(' ') else {
        return Some(text.to_owned());
    };

    let entries: Option<Vec<_>> = weekday.split(',').map(rewrite_entry).collect();
    Some(format!("{other_fields} {}", entries?.join(",")))
}

fn rewrite_entry(entry: &str) -> Option<String> {
    // An `L` must be part of the suffix, because no weekday name contains that letter.
    let start_of_suffix = entry.find('#').or_else(|| entry.find('L'));
    let (days, mut suffix) = entry.split_at(start_of_suffix.unwrap_or(entry.len()));

    // Accept the characters that `croner` 5.1.0 ignores before a final `L`.
    if !suffix.chars().all(|c| "#L*?0123456789".contains(c)) {
        return None;
    }
    if suffix.ends_with('L') {
        suffix = "#L";
    }

    Some(match days.split_once('/') {
        Some((first, step)) if is_single_day(first) => format!("{first}-7/{step}{suffix}"),
        _ => format!("{days}{suffix}"),
    })
}

fn is_single_day(text: &str) -> bool {
    text.ends_with(char::is_alphanumeric) && !text.contains('-')
}
