//! Checks the record that `restore` is about to save. `FORMATS.md` describes the records.

use std::collections::BTreeMap;

use serde_json::value::RawValue;
use uuid::Uuid;

/// The members that identify the call that saved a result. Every record has at least one of them.
const IDENTITY: [&str; 3] = ["format", "function", "token"];

/// Returns the text to save for `input`, or says what is wrong with it. The message never quotes the
/// input, which may contain personal data. With `raw`, input that isn't a record is saved as it is.
pub(super) fn to_restore(input: &str, in_doubt: bool, raw: bool) -> Result<String, &'static str> {
    let text = distlock_duration::trimmed(input);
    if text.is_empty() {
        return Err("is empty");
    }

    let members: BTreeMap<&str, &RawValue> = serde_json::from_str(text).unwrap_or_default();
    let has = |name: &str| members.contains_key(name);
    let is_attempt = has("mark") && has("token");
    let is_result = (has("result") || has("error")) && IDENTITY.into_iter().any(has);

    match (in_doubt, is_attempt) {
        (true, true) => Ok(text.to_owned()),
        (false, true) => Err("is the record of an attempt, which needs `--in-doubt`"),
        _ if !is_result && raw => Ok(input.to_owned()),
        _ if !is_result => Err("isn't one of distlock's records"),
        (true, false) => Err("is a saved result, which can't be restored with `--in-doubt`"),
        // Calls recognize the plain tombstone by its exact text.
        (false, false) if !has("token") => Ok(text.to_owned()),
        (false, false) => Ok(with_new_revision(text, members.get("revision").copied())),
    }
}

/// Ends a result's record with a new UUID. A deletion names a record by its last bytes, so a late
/// copy of the request that `forget` sent would otherwise delete the record again.
fn with_new_revision(record: &str, old: Option<&RawValue>) -> String {
    let members = record.strip_suffix('}').unwrap_or(record);
    let old = old.map(|old| format!(r#","revision":{old}"#));
    let members = old
        .and_then(|old| members.strip_suffix(&old))
        .unwrap_or(members);
    format!(r#"{members},"revision":"{}"}}"#, Uuid::new_v4())
}

#[cfg(test)]
mod tests {
    use super::to_restore;

    const RESULT: &str = r#"{"format":2,"name":"pay","result":1e400,"token":"t"}"#;
    const ATTEMPT: &str = r#"{"mark":1,"token":"t","format":2,"error":"timeout"}"#;
    const TOMBSTONE: &str = r#"{"error":"the store refused to save it","format":2}"#;

    #[test]
    fn anything_but_a_record_of_the_right_kind_is_rejected() {
        let fenced = format!("```\n{RESULT}\n```");
        for input in ["", "hello", "7", "{}", r#"{"result":7}"#, &fenced, ATTEMPT] {
            assert!(to_restore(input, false, false).is_err(), "{input}");
        }
        for input in ["hello", RESULT, TOMBSTONE] {
            assert!(to_restore(input, true, false).is_err(), "{input}");
        }
    }

    #[test]
    fn raw_input_is_restored_exactly_unless_it_is_a_record_of_the_wrong_kind() {
        assert_eq!(to_restore("c2Vj\n", false, true).as_deref(), Ok("c2Vj\n"));
        assert!(to_restore(ATTEMPT, false, true).is_err());
        assert!(to_restore(RESULT, true, true).is_err());
    }

    #[test]
    fn attempts_and_the_plain_tombstone_are_restored_exactly() {
        for (record, in_doubt) in [(ATTEMPT, true), (TOMBSTONE, false)] {
            let pasted = format!("\u{feff} {record}\r\n");
            assert_eq!(to_restore(&pasted, in_doubt, false).as_deref(), Ok(record));
        }
    }

    #[test]
    fn each_restored_result_ends_with_one_new_revision() -> Result<(), &'static str> {
        let once = to_restore(RESULT, false, false)?;
        let twice = to_restore(&once, false, false)?;

        assert_ne!(once, twice);
        assert_eq!(once.len(), twice.len());
        assert!(twice.starts_with(RESULT.trim_end_matches('}')), "{twice}");
        Ok(())
    }
}
