//! The `forget` subcommand.

use distlock::{Doubt, LockError, LockManager};

use super::restore::Backup;
use super::{json, text};
use crate::arguments::Forget;
use crate::failure::{BUSY, Failure, NEGATIVE, Outcome};
use crate::messages::note;
use crate::output::brief;
use crate::quoting::quoted;
use crate::target::Target;

/// Deletes a key's saved result, or clears its in-doubt attempt, and prints what was deleted.
pub(crate) async fn forget(target: &Target, what: &Forget) -> Outcome {
    let locks = &target.locks;
    let key = &what.key;
    let found = inspect(locks, what).await?;
    let backup = Backup::read(target, key, what.in_doubt).await;
    let forgotten = delete(locks, what, &found).await?;

    print_outcome(target, what, &found, forgotten)?;
    if forgotten && let Some(backup) = backup {
        backup.print(target, key);
    }
    if locks.status(key).await.is_ok_and(|status| status.is_held()) {
        note("the lock is held, so its holder may still save a result");
    }

    Ok(if forgotten { 0 } else { NEGATIVE })
}

/// The state of a key before the deletion.
struct Found {
    doubt: Option<Doubt>,
    /// Whether the in-doubt attempt has a different token than `--token`.
    is_other_attempt: bool,
}

/// Reads the key's in-doubt attempt, if the command is to clear one, and warns if the deletion may have to wait.
async fn inspect(locks: &LockManager, what: &Forget) -> Result<Found, Failure> {
    let doubt = if what.in_doubt {
        locks.doubt(&what.key).await?
    } else {
        None
    };

    let is_other_attempt = doubt
        .as_ref()
        .zip(what.token.as_ref())
        .is_some_and(|(doubt, token)| !doubt.token.eq_ignore_ascii_case(token.trim()));
    if !is_other_attempt && doubt.as_ref().is_some_and(|doubt| doubt.ended.is_none()) {
        note(
            "the last attempt never reported that it finished; confirming that it has stopped may \
             take as long as the lock's `ttl`",
        );
    }

    Ok(Found {
        doubt,
        is_other_attempt,
    })
}

/// Performs the deletion that the flags ask for, and returns whether anything was deleted.
async fn delete(locks: &LockManager, what: &Forget, found: &Found) -> Result<bool, Failure> {
    let key = &what.key;
    let forgotten = match &found.doubt {
        _ if found.is_other_attempt => false,
        _ if !what.in_doubt => locks.forget(key).await?,
        Some(doubt) if what.force => locks.forget_unsettled_doubt(doubt).await?,
        Some(doubt) => locks.forget_doubt(doubt).await.map_err(explain)?,
        // Fail if the lock is held, because the holder may still leave the key in doubt.
        None => {
            let nothing = async { Ok::<_, LockError>(false) };
            locks.lock(key).retry(0).run(nothing).await?
        }
    };
    Ok(forgotten)
}

/// Prints what was deleted, or why nothing was.
fn print_outcome(
    target: &Target,
    what: &Forget,
    found: &Found,
    forgotten: bool,
) -> Result<(), Failure> {
    let key = &what.key;
    let said = match (forgotten, &found.doubt) {
        (true, Some(_)) => {
            "is no longer in doubt, so the next call will do the work. This attempt was cleared:"
        }
        (true, None) => "no longer has a saved result; the next call will do the work again",
        (false, _) if found.is_other_attempt => {
            "is in doubt, but `--token` doesn't match the attempt below, so nothing was deleted:"
        }
        (false, Some(_)) => "changed while this command was running; nothing was deleted",
        (false, None) if what.in_doubt => {
            &format!("isn't in doubt in {target}; nothing was deleted")
        }
        (false, None) => &format!("had no saved result in {target}"),
    };

    let shown = if forgotten || found.is_other_attempt {
        found.doubt.as_ref()
    } else {
        None
    };
    target.output.print(
        || serde_json::json!({ "key": key, "forgotten": forgotten, "doubt": shown.map(json::doubt) }),
        || {
            let attempt = shown.map_or_default(text::attempt);
            format!("`{}` {said}\n{attempt}", quoted(key))
        },
    )
}

/// Adds command-line advice to the error that is returned if the `settle` time hasn't passed yet.
fn explain(error: LockError) -> Failure {
    let LockError::InDoubt {
        key,
        retry_after: Some(left),
        ..
    } = error
    else {
        return error.into();
    };

    let text = format!(
        "the last attempt for `{}` may still take effect, so nothing was deleted; wait {} and \
         check again whether the work was done, or pass `--in-doubt --force` to clear the key \
         now, at the risk of repeating the work",
        quoted(&key),
        brief(left)
    );
    Failure::with(BUSY, text)
}
