//! The `forget` subcommand.

use distlock::{Doubt, JobStatus, LockError, LockManager};

use super::restore::Backup;
use super::{json, text};
use crate::arguments::Forget;
use crate::failure::{BUSY, Failure, NEGATIVE, Outcome, note};
use crate::output::brief;
use crate::quoting::quoted;
use crate::target::Target;

/// The suffix of the key that puts a job on the job list.
const LIST_ENTRY: &str = "%distlock.job";

/// Deletes a key's saved result, in-doubt attempt or job, and prints what was deleted.
pub(crate) async fn forget(target: &Target, what: &Forget) -> Outcome {
    let locks = &target.locks;
    let key = &what.key;
    let owner = job_of_record(locks, key).await;
    let found = inspect(locks, what).await?;
    let backup = Backup::read(target, key, found.doubt.is_some()).await;
    let forgotten = delete(locks, what, &found).await?;

    print_outcome(target, what, &found, forgotten)?;
    if forgotten && let Some(backup) = backup {
        backup.print(target, key);
    }
    if let Some(job) = owner {
        note_job_record(job, what, &found, forgotten);
    }
    note_pause_or_holder(locks, key, found.job.as_ref()).await;

    Ok(if forgotten { 0 } else { NEGATIVE })
}

/// The state of a key before the deletion.
struct Found {
    doubt: Option<Doubt>,
    /// Whether the in-doubt attempt has a different token than `--token`.
    is_other_attempt: bool,
    job: Option<JobStatus>,
}

/// Reads the key's in-doubt attempt and job, and warns if the deletion may have to wait.
async fn inspect(locks: &LockManager, what: &Forget) -> Result<Found, Failure> {
    let doubt = match locks.doubt(&what.key).await {
        Ok(doubt) => doubt,
        Err(error) if what.in_doubt => return Err(error.into()),
        // Ignore the error, because the store might not support saved results, or this user might
        // not be allowed to read marks. `locks.forget` below reports any error that matters.
        Err(_) => None,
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

    // Read the job's status before `forget` removes the job. The status only affects what we print,
    // so ignore any error.
    let job = locks.job_status(&what.key).await.ok().flatten();
    Ok(Found {
        doubt,
        is_other_attempt,
        job,
    })
}

/// Performs the deletion that the flags ask for, and returns whether anything was deleted.
async fn delete(locks: &LockManager, what: &Forget, found: &Found) -> Result<bool, Failure> {
    let key = &what.key;
    let forgotten = match &found.doubt {
        _ if found.is_other_attempt => false,
        _ if !what.in_doubt => locks.forget(key).await?,
        Some(doubt) if !what.force => locks.forget_doubt(doubt).await.map_err(explain)?,
        seen => forget_if_unchanged(locks, key, seen.as_ref()).await?,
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
        (true, None) if found.job.is_some() => {
            "was removed from the job list; it will reappear if a replica still schedules the job"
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
            let attempt = shown.map(text::attempt).unwrap_or_default();
            format!("`{}` {said}\n{attempt}", quoted(key))
        },
    )
}

/// Explains the outcome for a key that is one of `job`'s records.
fn note_job_record(job: &str, what: &Forget, found: &Found, forgotten: bool) {
    let job = quoted(job);
    if forgotten && what.key.ends_with(LIST_ENTRY) {
        note(&format!(
            "deleting this key only takes the job `{job}` off the job list; its schedule and its \
             past runs are unchanged"
        ));
    } else if !forgotten && !what.in_doubt && found.doubt.is_none() {
        note(&format!(
            "this key is a record that the job `{job}` needs, so nothing was deleted; to remove \
             the job, run `distlock forget {job}`"
        ));
    }
}

/// Warns if the job is paused or the lock is held, because `forget` changes neither.
async fn note_pause_or_holder(locks: &LockManager, key: &str, job: Option<&JobStatus>) {
    match job {
        Some(job) if job.pause.is_some() => {
            note("the job will still be paused if it is scheduled again");
        }
        None if locks.status(key).await.is_ok_and(|status| status.is_held()) => {
            note("the lock is held, so its holder may still save a result");
        }
        _ => {}
    }
}

/// Returns the job's key if `key` has a value and is named like a record of an existing job.
async fn job_of_record<'a>(locks: &LockManager, key: &'a str) -> Option<&'a str> {
    let job = match key.strip_suffix(LIST_ENTRY) {
        Some(job) => job,
        None => key.rsplit_once('@')?.0,
    };

    let exists = locks.job_status(job).await.ok()?.is_some();
    (exists && locks.status(key).await.ok()?.result.is_some()).then_some(job)
}

/// Clears an in-doubt key, but only if its attempt is still the one that the caller read earlier
/// (`seen`). Doesn't wait for the `settle` time to pass.
///
/// Fails if the lock is held. This applies even to a key that isn't in doubt yet, because the
/// holder may still leave it in doubt.
async fn forget_if_unchanged(
    locks: &LockManager,
    key: &str,
    seen: Option<&Doubt>,
) -> Result<bool, LockError> {
    let attempt = |doubt: &Doubt| (doubt.token.clone(), doubt.since);

    // Hold the lock, so that no call can save a result between the check and the deletion.
    let forget = async {
        let found = locks.doubt(key).await?;
        let is_unchanged = seen.is_some() && seen.map(attempt) == found.as_ref().map(attempt);
        Ok(is_unchanged && locks.forget(key).await?)
    };
    locks.lock(key).retry(0).run(forget).await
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
