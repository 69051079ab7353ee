//! Gives a person at a terminal the chance to notice a mistyped key before `forget` deletes it.
//!
//! This is a delay instead of a question, so that a script that runs at a terminal still finishes.

use std::io::{self, IsTerminal};
use std::time::Duration;

use distlock::LockManager;

use crate::failure::note;
use crate::quoting::quoted;
use crate::target::Target;

const DELAY: Duration = Duration::from_secs(5);

/// At a terminal, says what is about to be deleted, and leaves time for Ctrl-C.
pub(super) async fn allow_cancelling(target: &Target, key: &str) {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() || target.output.json {
        return;
    }

    // Look again after the delay, because a retry may have saved a result in the meantime.
    let mut shown = None;
    while let Some(found) = contents(&target.locks, key).await
        && shown.as_ref() != Some(&found)
    {
        note(&format!("`{}` in {target} {found}", quoted(key)));
        note(&format!(
            "deleting it in {DELAY:?}; press Ctrl-C to cancel (`--force` skips this delay)"
        ));
        tokio::time::sleep(DELAY).await;
        shown = Some(found);
    }
}

/// Describes what `forget` would delete. Ignores errors, because the deletion reports any that
/// matter.
async fn contents(locks: &LockManager, key: &str) -> Option<String> {
    if locks.status(key).await.is_ok_and(|it| it.result.is_some()) {
        return Some("has a saved result, without which the work can run again".to_owned());
    }

    if let Ok(Some(doubt)) = locks.doubt(key).await {
        return Some(format!(
            "is in doubt after an attempt by {}, which may still take effect; only \
             `forget --in-doubt` checks that its `settle` time has passed",
            doubt.owner
        ));
    }

    let job = locks.job_status(key).await.ok()?;
    job.map(|_| "is a scheduled job".to_owned())
}
