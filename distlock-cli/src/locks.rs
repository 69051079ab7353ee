//! The subcommands `list`, `show`, `revoke`, `resolve`, `forget` and `migrate`.

mod forget;
mod json;
mod text;

use std::io::{self, IsTerminal};
use std::time::{Duration, SystemTime};

use distlock::LockManager;
use distlock::store::{Holder, Lock};
use serde_json::value::RawValue;
use serde_json::{Value, json};

pub(crate) use self::forget::forget;
use crate::escape::printable;
use crate::failure::{Failure, NEGATIVE, Outcome, note};
use crate::output::{Output, timestamp};

const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// The interval at which `revoke --wait` polls the lock's status.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The escape sequence that clears the terminal.
const CLEAR: &str = "\u{1b}[H\u{1b}[2J";

pub(crate) async fn list(locks: &LockManager, prefix: &str, output: Output) -> Outcome {
    print_list(String::new, locks, prefix, output)
        .await?
        .map(|()| 0)
}

/// Lists the locks repeatedly. Continues through an outage of the store, and ends if printing
/// fails.
pub(crate) async fn watch(locks: &LockManager, prefix: &str, output: Output) -> Outcome {
    let clear = if io::stdout().is_terminal() {
        CLEAR
    } else {
        ""
    };
    let heading = || {
        format!(
            "{clear}{}\n",
            timestamp(Some(SystemTime::now())).unwrap_or_default()
        )
    };
    loop {
        match print_list(heading, locks, prefix, output).await {
            Ok(printed) => printed?,
            Err(failure) => _ = failure.report(),
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Prints the held locks, sorted by key. `heading` precedes the table, but not JSON. The outer
/// error comes from the store, and the inner one from standard output.
async fn print_list(
    heading: impl FnOnce() -> String,
    locks: &LockManager,
    prefix: &str,
    output: Output,
) -> Result<Result<(), Failure>, Failure> {
    let mut found = locks.list(prefix).into_vec().await?;
    found.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    Ok(output.print(
        || found.iter().map(json::status).collect(),
        || heading() + &text::list(&found, prefix),
    ))
}

pub(crate) async fn doubts(locks: &LockManager, prefix: &str, output: Output) -> Outcome {
    let doubts = locks.doubts(prefix).await?;
    output
        .print(
            || doubts.iter().map(json::doubt).collect(),
            || text::doubts(&doubts, prefix),
        )
        .map(|()| 0)
}

pub(crate) async fn jobs(locks: &LockManager, prefix: &str, output: Output) -> Outcome {
    let jobs = locks.jobs(prefix).await?;
    output
        .print(
            || jobs.iter().map(json::job).collect(),
            || text::jobs(&jobs, prefix),
        )
        .map(|()| 0)
}

/// Prints the status of a key, with its doubt and its job. `with_result` adds the saved record.
pub(crate) async fn show(
    locks: &LockManager,
    key: &str,
    with_result: bool,
    output: Output,
) -> Outcome {
    let status = locks.status(key).await?;
    // A job's status has a key of its own, which an ACL may hide from this user.
    let job = locks.job_status(key).await.unwrap_or_else(|_| {
        note("can't tell whether this is a job");
        None
    });
    let saves_results = locks.store().check(&idempotent(key)).is_ok();
    let doubt = if saves_results && status.result.is_none() {
        locks.doubt(key).await.unwrap_or_else(|_| {
            note("can't tell whether this key is in doubt");
            None
        })
    } else {
        None
    };
    let record = match status.result.filter(|_| with_result) {
        Some(_) => locks
            .store()
            .result(Lock::new(key, "", Duration::ZERO))
            .await
            .map_err(|error| Failure::new(error.to_string()))?,
        None => None,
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
            members.insert("job".to_owned(), json::job(job));
        }
        if let (Some(doubt), Value::Object(members)) = (&doubt, &mut json) {
            members.insert("doubt".to_owned(), json::doubt(doubt));
        }
        json
    };
    let text = || {
        let doubt = doubt.as_ref().map(text::doubt).unwrap_or_default();
        text::status(&status, record.as_deref())
            + &doubt
            + &job.as_ref().map(text::job).unwrap_or_default()
    };
    output.print(json, text).map(|()| 0)
}

/// Returns a request for an idempotent lock, to ask the store whether it saves results.
fn idempotent(key: &str) -> Lock<'_> {
    let mut lock = Lock::new(key, "", Duration::from_secs(1));
    lock.idempotent = true;
    lock
}

/// Saves `result` for a key that is in doubt.
pub(crate) async fn resolve(
    locks: &LockManager,
    key: &str,
    result: &RawValue,
    output: Output,
) -> Outcome {
    let resolved = locks.resolve(key, &result).await?;
    let said = if resolved {
        "has this result now; later calls get it"
    } else {
        "isn't in doubt; nothing was saved"
    };
    output.print(
        || json!({ "key": key, "resolved": resolved }),
        || format!("`{}` {said}\n", printable(key)),
    )?;
    Ok(if resolved { 0 } else { NEGATIVE })
}

/// Revokes the lock's holders. With `wait`, returns only when none of them holds it any more.
pub(crate) async fn revoke(locks: &LockManager, key: &str, wait: bool, output: Output) -> Outcome {
    let holders = locks.revoke(key).await?;
    let json =
        || json!({ "key": key, "revoked": holders.iter().map(json::holder).collect::<Value>() });
    output.print(json, || text::revoked(key, &holders))?;
    // A revoked lease isn't renewed, so this takes at most one ttl.
    let is_revoked = |holder: &Holder| holders.iter().any(|revoked| revoked.token == holder.token);
    while wait && locks.status(key).await?.holders.iter().any(is_revoked) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(if holders.is_empty() { NEGATIVE } else { 0 })
}

pub(crate) async fn migrate(locks: &LockManager, output: Output) -> Outcome {
    locks.migrate().await?;
    let schema = locks.store().schema();
    let text = || match &schema {
        Some(schema) => format!(
            "the tables in the schema `{}` are up to date\n",
            printable(schema)
        ),
        None => "the store is up to date\n".to_owned(),
    };
    output
        .print(|| json!({ "schema": schema.as_deref() }), text)
        .map(|()| 0)
}
