//! The `list`, `show`, `revoke`, `resolve`, `forget`, `restore` and `migrate` subcommands.

mod forget;
pub(crate) mod json;
mod record;
mod restore;
mod revoke;
mod text;

use std::time::Duration;

use distlock::LockManager;
use distlock::store::{Lock, LockStatus};
use serde_json::value::RawValue;
use serde_json::{Value, json};

pub(crate) use self::forget::forget;
pub(crate) use self::restore::restore;
pub(crate) use self::revoke::revoke;
use crate::escape::printable;
use crate::failure::{NEGATIVE, Outcome};
use crate::jobs;
use crate::messages::note;
use crate::quoting::quoted;
use crate::target::Target;

pub(crate) async fn list(target: &Target, prefix: &str) -> Outcome {
    let mut locks = target.locks.list(prefix).into_vec().await?;
    locks.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    if locks.is_empty() {
        return target.print_empty_list("locks are held", prefix);
    }

    let json = || locks.iter().map(json::status).collect();
    target.output.print(json, || text::list(&locks)).map(|()| 0)
}

pub(crate) async fn doubts(target: &Target, prefix: &str) -> Outcome {
    let doubts = target.locks.doubts(prefix).await?;
    if doubts.is_empty() {
        return target.print_empty_list("keys are in doubt", prefix);
    }

    let json = || doubts.iter().map(json::doubt).collect();
    target
        .output
        .print(json, || text::doubts(&doubts))
        .map(|()| 0)
}

/// Prints the status of a key, including any in-doubt attempt or job. `with_result` also prints the
/// saved record.
pub(crate) async fn show(target: &Target, key: &str, with_result: bool) -> Outcome {
    let locks = &target.locks;
    let status = locks.status(key).await?;

    // Continue even if the job's status can't be read. It is stored under a separate key, which an
    // ACL might hide from this user.
    let job = locks.job_status(key).await.unwrap_or_else(|_| {
        note("failed to check whether this key belongs to a job");
        None
    });

    let doubt = if saves_results(locks) && status.result.is_none() {
        locks.doubt(key).await.unwrap_or_else(|_| {
            note("failed to check whether this key is in doubt");
            None
        })
    } else {
        None
    };

    let record = if with_result && status.result.is_some() {
        locks
            .store()
            .result(Lock::new(key, "", Duration::ZERO))
            .await?
    } else {
        None
    };

    let json = || {
        let mut json = json::status(&status);
        if let (Some(record), Some(Value::Object(result))) = (&record, json.get_mut("result")) {
            result.insert(
                "record".to_owned(),
                serde_json::from_str(record).unwrap_or_else(|_| record.as_str().into()),
            );
        }
        if let (Some(job), Value::Object(members)) = (&job, &mut json) {
            members.insert("job".to_owned(), jobs::json::job(job));
        }
        if let (Some(doubt), Value::Object(members)) = (&doubt, &mut json) {
            members.insert("doubt".to_owned(), json::doubt(doubt));
        }
        json
    };

    let is_unknown = status == LockStatus::new(key) && doubt.is_none() && job.is_none();
    let text = || {
        let suffix = if is_unknown {
            format!(" in {target}")
        } else if doubt.is_some() {
            "; the key is in doubt".to_owned()
        } else {
            String::new()
        };
        text::status(&status, record.as_deref(), &suffix)
            + &doubt.as_ref().map_or_default(text::doubt)
            + &job.as_ref().map_or_default(jobs::text::job)
    };

    target.output.print(json, text).map(|()| 0)
}

/// Returns whether the store can save results, which in-doubt keys and jobs both require.
pub(crate) fn saves_results(locks: &LockManager) -> bool {
    let mut lock = Lock::new("key", "", Duration::from_secs(1));
    lock.idempotent = true;
    locks.store().check(&lock).is_ok()
}

/// Saves `result` for a key that is in doubt.
pub(crate) async fn resolve(target: &Target, key: &str, result: &RawValue) -> Outcome {
    let resolved = target.locks.resolve(key, &result).await?;

    let said = if resolved {
        "was resolved; later calls will return this result".to_owned()
    } else {
        format!("isn't in doubt in {target}; nothing was saved")
    };
    target.output.print(
        || json!({ "key": key, "resolved": resolved }),
        || format!("`{}` {said}\n", quoted(key)),
    )?;

    Ok(if resolved { 0 } else { NEGATIVE })
}

/// Reports the migration, which ran when the command connected.
pub(crate) fn migrated(Target { locks, output, .. }: &Target) -> Outcome {
    let store = locks.store();
    let schema = store.capabilities("").schema();
    let text = || match schema {
        Some(schema) => format!(
            "the tables in the schema `{}` are up to date\n",
            printable(schema)
        ),
        None => "the store is up to date\n".to_owned(),
    };
    output
        .print(|| json!({ "schema": schema }), text)
        .map(|()| 0)
}
