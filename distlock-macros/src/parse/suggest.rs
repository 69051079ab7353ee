//! Suggests a correction for a misspelled name.

/// Returns the candidate with the smallest edit distance to `name`, if it is close enough.
///
/// The limit is a third of the length of `name`, but at least 1. Swapping two adjacent letters
/// counts as one edit.
pub(crate) fn nearest<'a>(
    name: &str,
    candidates: impl Iterator<Item = &'a str>,
) -> Option<&'a str> {
    let max_distance = (name.chars().count() / 3).max(1);
    candidates
        .map(|candidate| (strsim::osa_distance(name, candidate), candidate))
        .filter(|(distance, candidate)| {
            *distance <= max_distance && *distance < candidate.chars().count()
        })
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::nearest;

    #[test]
    fn a_typo_suggests_the_closest_name() {
        for (name, meant) in [
            ("tlt", "ttl"),
            ("kye", "key"),
            ("retyr", "retry"),
            ("wachdog", "watchdog"),
        ] {
            assert_eq!(
                nearest(name, ["key", "ttl", "retry", "watchdog"].into_iter()),
                Some(meant)
            );
        }
    }

    #[test]
    fn one_letter_names_are_not_suggested_for_each_other() {
        assert_eq!(nearest("x", ["y", "id"].into_iter()), None);
    }
}
