//! Detects misspelled environment variables, and finds the name that the user probably meant.

/// The variables that the `distlock` command sets for the program that it runs.
const OUTPUTS: [&str; 3] = ["DISTLOCK_KEY", "DISTLOCK_FENCING_TOKEN", "DISTLOCK_DUE"];

/// Returns the variable in `known` that most closely resembles `given`. Returns `None` if there is
/// no close match, or if `given` is already a valid name.
pub(super) fn closest<const N: usize>(
    given: &str,
    known: [&'static str; N],
) -> Option<&'static str> {
    if known.contains(&given) || OUTPUTS.contains(&given) {
        return None;
    }

    let given = match stem(given)? {
        // Suggest `DISTLOCK_STORE_PREFIX` to a user who tried to set a schema or a namespace,
        // because the prefix also selects the PostgreSQL schema.
        other if ["SCHEMA", "NAMESPACE"].contains(&other.as_str()) => "PREFIX".to_owned(),
        given => given,
    };

    let distance = |known: &str| {
        let known = stem(known)?;
        // Also match shortened and extended names, such as `PREFIX` for `STORE_PREFIX`, or
        // `CERT_FILE` for `CERT`.
        let is_part = given.len() > 2 && (known.ends_with(&given) || given.contains(&known));
        let edits = strsim::levenshtein(&given, &known);
        let limit = if known.len() > 4 { 2 } else { 1 };
        (edits <= limit || is_part).then_some(edits)
    };

    let found = known
        .into_iter()
        .filter_map(|known| Some((distance(known)?, known)));
    found.min().map(|(_, known)| known)
}

/// Normalizes `name` to uppercase letters and digits, and returns the part after `DISTLOCK`.
fn stem(name: &str) -> Option<String> {
    let name: String = name.chars().filter(char::is_ascii_alphanumeric).collect();
    let name = name.to_ascii_uppercase();
    name.strip_prefix("DISTLOCK").map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_similar_variable_names_produce_a_suggestion() {
        let known = [
            "DISTLOCK_URL",
            "DISTLOCK_STORE_PREFIX",
            "DISTLOCK_CERT",
            "DISTLOCK_CERT_KEY",
        ];
        for (given, meant) in [
            ("DISTLOCK_PREFIX", Some("DISTLOCK_STORE_PREFIX")),
            (
                "\u{feff}DISTLOCK_STORE_PREFIX",
                Some("DISTLOCK_STORE_PREFIX"),
            ),
            ("distlock_store_perfix", Some("DISTLOCK_STORE_PREFIX")),
            ("DISTLOCK_SCHEMA", Some("DISTLOCK_STORE_PREFIX")),
            ("DISTLOCK_URI", Some("DISTLOCK_URL")),
            ("DISTLOCK_REDIS_URL", Some("DISTLOCK_URL")),
            ("DISTLOCK_URL", None),
            ("DISTLOCK_KEY", None),
            ("DISTLOCK_PORT", None),
            ("DISTLOCK_SERVICE_HOST", None),
            ("DATABASE_URL", None),
        ] {
            assert_eq!(closest(given, known), meant, "{given}");
        }
    }
}
