//! The edits that the changelog's upgrade steps ask of the last release's programs.
//!
//! Most announcements excuse the errors that name their item. That would be too lenient for an item
//! such as `once`, which most programs use and many errors name. For such an item, we make the edit
//! that a user would make, and excuse no error.

/// An edit that one upgrade step asks for.
pub(super) struct Edit {
    /// The name that the step lists after `Affects:`.
    pub(super) item: &'static str,
    pub(super) apply: fn(&str) -> String,
}

pub(super) const EDITS: &[Edit] = &[
    Edit {
        item: "once",
        apply: add_windows,
    },
    Edit {
        item: "retry_overrides_wait",
        apply: |code| {
            let both = r#"retry = 3, wait = "1s""#;
            code.replace(both, &format!("{both}, allow(retry_overrides_wait)"))
        },
    },
    Edit {
        item: "LockRequest::idempotent",
        apply: |code| code.replace(".idempotent(DAY)", r#".idempotent(DAY).name("seat")"#),
    },
];

/// Calls of the last release's builder, which none of its examples makes with a saved result.
pub(super) const BUILDER: &str = r#"
    use std::time::Duration;
    use distlock::{LockError, LockManager};

    const DAY: Duration = Duration::from_secs(86_400);

    async fn reserve(locks: &LockManager) -> Result<u32, LockError> {
        locks.lock("seat:1").run(async { Ok::<_, LockError>(()) }).await?;
        locks.lock("seat:1").idempotent(DAY).fingerprint(&7).run(async { Ok(7) }).await
    }

    fn main() {}
"#;

/// Adds the last release's default window to each `#[once]` that has none.
fn add_windows(code: &str) -> String {
    let mut edited = String::new();
    for part in code.split_inclusive(")]") {
        let attribute = ["#[once(", "#[distlock::once("]
            .iter()
            .find_map(|start| Some(part.find(start)? + start.len()));

        match attribute.map(|start| part.split_at(start)) {
            Some((before, arguments)) if !arguments.contains("idempotent") => {
                edited.extend([before, r#"idempotent = "24h", "#, arguments]);
            }
            _ => edited.push_str(part),
        }
    }
    edited
}
