//! Gives a person at a terminal the chance to notice a mistyped key before `forget` deletes it.
//!
//! We wait instead of asking for confirmation, so that a script run from a terminal doesn't hang.

use std::io::{self, IsTerminal};
use std::time::Duration;

use distlock::LockManager;

use crate::failure::note;
use crate::locks::text;
use crate::quoting::quoted;
use crate::target::Target;

const DELAY: Duration = Duration::from_secs(5);

/// At a terminal, prints what is about to be deleted, and waits so that the user can press Ctrl-C.
pub(super) async fn allow_cancelling(target: &Target, key: &str) {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() || target.output.json {
        return;
    }

    // Look again after the delay, because a retry may have saved a result in the meantime.
    let mut shown = None;
    while let Some((identity, found)) = contents(&target.locks, key).await
        && shown.as_ref() != Some(&identity)
    {
        note(&format!("`{}` in {target} {found}", quoted(key)));
        note(&format!(
            "deleting it in {DELAY:?}; press Ctrl-C to cancel (`--force` skips this delay)"
        ));
        tokio::time::sleep(DELAY).await;
        shown = Some(identity);
    }
}

/// Returns an identity and a description of what `forget` would delete. Only the identity can be
/// compared, because an expiry time varies slightly between reads.
///
/// Ignores errors, because the deletion reports any that matter.
async fn contents(locks: &LockManager, key: &str) -> Option<(String, String)> {
    if let Ok(status) = locks.status(key).await
        && status.result.is_some()
    {
        let result = text::result(status.result);
        let found = format!("has {result}; without it, the work can run again");
        return Some(("result".to_owned(), found));
    }

    if let Ok(Some(doubt)) = locks.doubt(key).await {
        let found = format!(
            "is in doubt after an attempt by {}, which may still take effect; only \
             `forget --in-doubt` checks that its `settle` time has passed",
            doubt.owner
        );
        return Some((doubt.token, found));
    }

    let job = locks.job_status(key).await.ok()?;
    job.map(|_| ("job".to_owned(), "is a scheduled job".to_owned()))
}
