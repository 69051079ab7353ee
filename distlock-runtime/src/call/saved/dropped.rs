//! Finds a member of a saved result that a replay doesn't read, as after a field was renamed.
//!
//! The result type needs only `Serialize` and `Deserialize`. So the replayed value is serialized
//! again, and compared with the saved one. A member that is missing then may still have been read
//! under an alias. It counts as dropped only if the value stays the same without it.

use serde_json::Value;

/// The limit on the members that one replay tries to leave out.
const MAX_CANDIDATES: usize = 8;

/// Returns the path of a dropped member, such as `/charge/id`. `replayed` is the JSON of the value
/// that `saved` was parsed into, and `replay` does the same for any JSON.
pub(super) fn member(
    saved: &str,
    replayed: &str,
    replay: fn(&str) -> Option<String>,
) -> Option<String> {
    if saved == replayed {
        return None;
    }

    let parse = |json: &str| serde_json::from_str::<Value>(json).ok();
    let (saved, replayed) = (parse(saved)?, parse(replayed)?);
    let mut candidates = Vec::new();
    missing(&saved, &replayed, "", &mut candidates);

    candidates.into_iter().find_map(|(parent, name)| {
        let mut without = saved.clone();
        without.pointer_mut(&parent)?.as_object_mut()?.remove(name);
        let is_dropped = parse(&replay(&without.to_string())?)? == replayed;
        is_dropped.then(|| format!("{parent}/{name}"))
    })
}

/// Collects the members that have a value in `saved`, and that `replayed` lacks. Each comes with
/// the JSON pointer of its object.
fn missing<'a>(saved: &'a Value, replayed: &Value, path: &str, found: &mut Vec<(String, &'a str)>) {
    match (saved, replayed) {
        _ if saved == replayed => {}
        (Value::Object(saved), Value::Object(replayed)) => {
            for (name, value) in saved.iter().filter(|(_, value)| !value.is_null()) {
                if let Some(other) = replayed.get(name) {
                    let step = name.replace('~', "~0").replace('/', "~1");
                    missing(value, other, &format!("{path}/{step}"), found);
                } else if found.len() < MAX_CANDIDATES {
                    found.push((path.to_owned(), name));
                }
            }
        }
        (Value::Array(saved), Value::Array(replayed)) => {
            for (index, (value, other)) in saved.iter().zip(replayed).enumerate() {
                missing(value, other, &format!("{path}/{index}"), found);
            }
        }
        _ => {}
    }
}
