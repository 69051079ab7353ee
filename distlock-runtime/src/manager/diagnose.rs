//! `LockManager::diagnose`, which checks whether a store is configured correctly for locking.
//!
//! 1. The store checks its own settings (`Store::diagnose`).
//! 2. We acquire, renew and release a plain lock to test the basic permissions.
//! 3. If that works, we test each optional feature by using it, and measure the latency. Each probe
//!    reads back what it saves, because a store may drop a write without returning an error.

mod saved;

use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::ok;

use super::operator::revoke_by_tokens;
use crate::base::clock::{Time, unix_millis};
use crate::base::erased::sort_by;
use crate::base::random;
use crate::store::token::Token;
use crate::store::{
    Acquired, Cause, Finding, Lock, LockMode, Severity, Store, StoreError, last_answer,
};
use crate::{FencingToken, LockManager};

/// The number of pings to send. The median round-trip time is reported as the latency.
const PINGS: usize = 9;

/// How long the test locks and the test result last before they expire.
const PROBE_TTL: Duration = Duration::from_secs(20);

/// The names of the checks whose failure is enough to explain why locks can't be acquired.
const ROOT_CAUSES: [&str; 5] = ["version", "tables", "replicas", "settings", "compaction"];

/// The name of a feature, and the outcome of its probe.
type Probed = (&'static str, Result<(), StoreError>);

/// # Diagnose the store
impl LockManager {
    /// Checks whether the store is configured correctly for locking, and reports what to change.
    ///
    /// Depending on the store, the checks cover its version, permissions, fencing tokens, eviction,
    /// persistence, replicas, connection pooler, compaction, TLS and latency. If any finding has
    /// [`Severity::Error`], locks aren't safe. The in-memory store always produces such a finding.
    ///
    /// To test each feature, this method writes locks, a result, a mark and a job's state under
    /// keys that start with `distlock-doctor:`. It removes them afterwards, and changes nothing
    /// else.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the test keys may remain in the store for 20 seconds.
    pub async fn diagnose(&self) -> Vec<Finding> {
        let mut findings = self.run_checks().await;

        // Drop "no replicas are connected" if another finding reports a problem with a replica.
        let troubled: Vec<_> = findings
            .iter()
            .filter(|finding| finding.check == "replicas" && finding.severity >= Severity::Warning)
            .map(|finding| finding.server.clone())
            .collect();
        let no_replicas = Finding::of_no_replicas().found;
        findings.retain(|finding| {
            let is_all_clear = finding.found == no_replicas;
            !(is_all_clear && (troubled.contains(&finding.server) || troubled.contains(&None)))
        });
        findings
    }

    async fn run_checks(&self) -> Vec<Finding> {
        let store = &*self.engine.store;
        let timeout = self.operator_timeout();

        // Run the same checks that would make `build` reject the store.
        let checked = match self.engine.watchdog.connect() {
            Ok(checked) => store.connect().await.and(checked.await),
            Err(error) => Err(StoreError::permanent(error.to_string())),
        };
        if let Err(error) = &checked
            && !error.is(Cause::IncompleteRights)
        {
            return Finding::of_connection(error);
        }

        let mut findings = store.diagnose(timeout).await;
        if let Err(error) = &checked {
            findings.push(refused(Severity::Error, "locks", error));
            return findings;
        }

        let key = format!("distlock-doctor:{}", random::uuid());
        let token = Token::new();
        let lock = Lock {
            owner: &self.engine.owner,
            timeout,
            asked_at: unix_millis(),
            ..Lock::new(&key, token.as_str(), PROBE_TTL)
        };

        match probe(store, lock, ok(())).await {
            Ok(_) => {
                findings.extend(features(store, lock).await);
                findings.push(latency(store, lock, self.engine.defaults.command_timeout).await);
            }
            // If one of the `ROOT_CAUSES` checks failed, for example because a table is missing,
            // that finding explains why the probe failed. Don't also report a permissions error.
            Err(_)
                if findings.iter().any(|finding| {
                    ROOT_CAUSES.contains(&finding.check) && finding.severity == Severity::Error
                }) => {}
            Err(error) => findings.push(refused(Severity::Error, "locks", &error)),
        }

        findings
    }
}

/// Probes each feature that the store supports, using a separate key for each.
async fn features(store: &dyn Store, lock: Lock<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut results = Vec::new();

    let key = format!("{}:fenced", lock.key);
    let fenced = Lock {
        key: &key,
        fenced: true,
        ..lock
    };
    match fencing(store, fenced).await {
        Ok(finding) => findings.extend(finding),
        Err(error) => results.push(("fencing tokens and `distlock run`", Err(error))),
    }

    results.extend(lock_features(store, lock).await);
    let saved = saved::features(store, lock).await;

    let mut problems = Vec::from_iter(saved.unsafe_finding);
    for (feature, result) in results.into_iter().chain(saved.results) {
        if let Err(error) = result
            && !error.is(Cause::NotImplemented)
        {
            problems.push(refused(Severity::Warning, feature, &error));
        }
    }

    if problems.is_empty() {
        findings.push(Finding::ok(
            "permissions",
            "locking and all supported features work",
        ));
    }
    findings.extend(problems);
    findings
}

/// Probes shared locks, `status`, `revoke`, `list` and the queue.
async fn lock_features(store: &dyn Store, lock: Lock<'_>) -> Vec<Probed> {
    let keys = ["shared", "revoked", "queue"].map(|feature| format!("{}:{feature}", lock.key));
    let [shared, revoked, queue] = keys.each_ref().map(|key| Lock { key, ..lock });

    let mut results = Vec::new();
    let shared = Lock {
        mode: LockMode::Permits(2),
        ..shared
    };
    if store.check(&shared).is_ok() {
        let probed = probe(store, shared, ok(())).await;
        results.push(("read locks and semaphores", probed.map(drop)));
    }

    let inspect = async { revoke_by_tokens(store, revoked).await.map(drop) };
    let inspected = probe(store, revoked, inspect).await;
    results.push(("`status` and `revoke`", inspected.map(drop)));

    let listed = store.list(lock.key, lock.timeout).try_next().await;
    results.push(("calls to `list`", listed.map(drop)));

    let queue = Lock {
        waits: true,
        ..queue
    };
    results.push(("queues", wait(store, queue).await));
    results
}

/// Checks that fencing tokens increase by acquiring the same key twice. Returns `None` if the store
/// doesn't support fencing tokens.
async fn fencing(store: &dyn Store, lock: Lock<'_>) -> Result<Option<Finding>, StoreError> {
    if store.check(&lock).is_err() {
        return Ok(None);
    }

    let token = Token::new();
    let first = probe(store, lock, ok(())).await?;
    let second = probe(
        store,
        Lock {
            token: token.as_str(),
            ..lock
        },
        ok(()),
    )
    .await?;

    let found = match first.zip(second) {
        Some((first, second)) if second > first => {
            return Ok(Some(Finding::ok(
                "fencing",
                "fencing tokens increase with each acquisition",
            )));
        }
        Some((first, second)) => {
            format!(
                "fencing tokens don't increase: acquiring the same key twice returned {first} \
                     and then {second}"
            )
        }
        None => "the store granted a lock without the requested fencing token".to_owned(),
    };
    Ok(Some(Finding::error(
        "fencing",
        found,
        "use a different store for locks that need fencing tokens",
    )))
}

/// Acquires and renews a lock, runs `while_held`, and releases the lock. The release also saves the
/// result in `lock.save`, if any. Returns the fencing token.
async fn probe(
    store: &dyn Store,
    lock: Lock<'_>,
    while_held: impl Future<Output = Result<(), StoreError>>,
) -> Result<Option<FencingToken>, StoreError> {
    // Leave the result out of the acquisition and the renewal, because only the release saves it.
    let plain = [Lock { save: None, ..lock }];
    let worked = async {
        let fencing_token = granted(&store.acquire(&plain).await?)?;
        last_answer(&plain, store, Store::renew).await?;
        while_held.await?;
        Ok(fencing_token)
    }
    .await;

    // Release the lock even after a failure, because the store may have granted it without our
    // receiving the reply.
    let released = release(store, lock).await;
    let fencing_token = worked?;
    released.map(|()| fencing_token)
}

/// Acquires a free lock through the store's queue, and then releases the lock. Does nothing if the
/// store has no queue.
async fn wait(store: &dyn Store, lock: Lock<'_>) -> Result<(), StoreError> {
    let Some(waiting) = store.wait(lock, &|_| ()) else {
        return Ok(());
    };

    let waited = tokio::time::timeout(lock.timeout, waiting)
        .await
        .unwrap_or_else(|_| {
            Err(StoreError::unanswered(
                "timed out waiting for a test lock that should be free",
            ))
        });
    waited
        .and_then(|acquired| granted(&acquired))
        .and(release(store, lock).await)
}

async fn release(store: &dyn Store, lock: Lock<'_>) -> Result<(), StoreError> {
    last_answer(&[lock], store, Store::release).await?;
    Ok(())
}

/// Returns the fencing token if the lock was granted. Any other reply is an error, because nobody
/// else uses the probe's keys.
fn granted(acquired: &Acquired) -> Result<Option<FencingToken>, StoreError> {
    match acquired {
        Acquired::Granted(grant) => Ok(grant.fencing_token),
        _ => Err(StoreError::permanent(
            "the store didn't grant a test lock that should be free",
        )),
    }
}

/// Measures the median round trip. Warns if it exceeds a quarter of `command_timeout`.
async fn latency(store: &dyn Store, lock: Lock<'_>, command_timeout: Duration) -> Finding {
    let mut times = Vec::with_capacity(PINGS);
    for _ in 0..PINGS {
        let begin = Time::now();
        if let Err(error) = store.ping(lock).await {
            return Finding::warning(
                "latency",
                error.to_string(),
                "check the network and the server's load",
            );
        }
        times.push(begin.age());
    }

    debug_assert_eq!(times.len(), PINGS, "each ping has been timed");
    sort_by(&mut times, Ord::cmp);
    let median = times.get(PINGS / 2).copied().unwrap_or_default();
    let found = format!("the median round trip takes {median:.1?}");
    if median <= command_timeout / 4 {
        return Finding::ok("latency", found);
    }

    let fix = format!(
        "move the store closer to your service, or increase both `command_timeout` \
                       (currently {command_timeout:?}) and `ttl`"
    );
    Finding::warning("latency", found, fix)
}

/// Returns the finding that reports a failed probe.
fn refused(severity: Severity, what: &str, error: &StoreError) -> Finding {
    let fix = "grant the permission or change the setting named in the error; the distlock manual \
               lists the requirements for each store";
    Finding::problem(
        severity,
        "permissions",
        format!("{what} don't work: {error}"),
        fix,
    )
    .unless_outage(error)
}
