//! The edits that the changelog's upgrade steps ask of the last release's programs.
//!
//! Most announcements excuse the errors that name their item. That would be too lenient for an item
//! such as `skip`, which many errors name. For such an item, we make the edit
//! that a user would make, and excuse no error.

/// An edit that one upgrade step asks for.
pub(super) struct Edit {
    /// The name that the step lists after `Affects:`.
    pub(super) item: &'static str,
    pub(super) apply: fn(&str) -> String,
}

pub(super) const EDITS: &[Edit] = &[
    Edit {
        item: "skip",
        apply: skip_receivers,
    },
    Edit {
        item: "idempotent",
        apply: |code| {
            let replace = |code: String, (old, new): &(&str, &str)| code.replace(old, new);
            RESULTS.iter().fold(code.to_owned(), replace)
        },
    },
];

/// The replacements that wrap a function's type and values in a `Result`.
const RESULTS: &[(&str, &str)] = &[
    (
        "or_else = |_| 0)]\nasync fn label",
        "or_else = |_| Err(()))]\nasync fn label",
    ),
    (
        "-> impl Serialize + DeserializeOwned {\n    id",
        "-> Result<impl Serialize + DeserializeOwned, ()> {\n    Ok(id)",
    ),
    (
        "at_most_once, or_else = |_| 0,",
        "at_most_once, or_else = |_| Ok(0),",
    ),
    (
        "currency: &str, cents: u64) -> u64",
        "currency: &str, cents: u64) -> Result",
    ),
    (
        "lease.is_held());\n    cents",
        "lease.is_held());\n    Ok(cents)",
    ),
];

/// Calls of the last release's builder, which none of its examples makes with a saved result.
pub(super) const BUILDER: &str = r#"
    use std::time::Duration;
    use distlock::{LockError, LockManager};

    const DAY: Duration = Duration::from_secs(86_400);

    async fn reserve(locks: &LockManager) -> Result<u32, LockError> {
        locks.lock("seat:1").run(async { Ok::<_, LockError>(()) }).await?;
        locks.lock("seat:1").idempotent(DAY).name("seat").fingerprint(&7).run(async { Ok(7) }).await
    }

    fn main() {}
"#;

/// Adds `self` to `skip(..)` in each `#[once]` on a method.
fn skip_receivers(code: &str) -> String {
    let mut parts = code.split("#[once(");
    let mut edited = parts.next().unwrap_or_default().to_owned();

    for part in parts {
        let (attribute, function) = part.split_once("fn ").unwrap();
        let (_, parameters) = function.split_once('(').unwrap();
        let is_method = parameters
            .split([',', ')'])
            .next()
            .unwrap()
            .contains("self");

        let attribute = if !is_method || attribute.contains("skip(self") {
            attribute.to_owned()
        } else if attribute.contains("skip(") {
            attribute.replace("skip(", "skip(self, ")
        } else {
            format!("skip(self), {attribute}")
        };
        edited.extend(["#[once(", &attribute, "fn ", function]);
    }
    edited
}
