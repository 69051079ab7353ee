//! Tests that an at-most-once function doesn't start on an SQL server that provably forgets, and
//! that it does start on every other.

#[cfg(feature = "mysql")]
mod mysql;
#[cfg(feature = "postgres")]
mod postgres;

use std::sync::atomic::{AtomicBool, Ordering};

use distlock::{LockError, LockManager, ServerCheck, Severity, once};
use harness::eventually::eventually;
use tracing::Level;

use crate::calls::{FOREVER, lock_and_release};
use crate::events::logs_containing;
use crate::fixture::{builder, connect};

#[once(key = "order:<id>", manager = locks, idempotent = "24h")]
async fn charge(locks: &LockManager, id: u64, has_run: &AtomicBool) -> Result<u64, LockError> {
    has_run.store(true, Ordering::Relaxed);
    Ok(id)
}

/// Charges an order, and returns whether the function ran. Checks that it didn't if the call failed.
async fn runs(locks: &LockManager, id: u64) -> Result<bool, LockError> {
    let has_run = AtomicBool::new(false);
    let charged = charge(locks, id, &has_run).await;
    let has_run = has_run.into_inner();
    assert!(charged.is_ok() || !has_run, "{charged:?}");
    charged.map(|_| has_run)
}

async fn assert_starts(locks: &LockManager) {
    assert!(runs(locks, fastrand::u64(..)).await.unwrap());
}

/// Checks that an order is refused with the fix and then the opt-out, and isn't left in doubt.
async fn assert_refused(locks: &LockManager, id: u64, fix: &str, check: &str) {
    for _ in 0..2 {
        let error = runs(locks, id).await.unwrap_err();
        let text = error.to_string();
        let positions = (text.find(fix), text.find(&format!("skip_check={check}")));
        assert!(!error.is_transient(), "{text}");
        assert!(
            matches!(positions, (Some(fix), Some(opt_out)) if fix < opt_out),
            "{text}"
        );
    }
}

/// Checks the whole rule for a URL that is unsafe. Returns a lock manager that was refused order 2.
async fn assert_unsafe(url: &str, check: ServerCheck, fix: &str) -> LockManager {
    let locks = connect(url).await;
    let accepting = builder(url).skip_check(check).build().await.unwrap();
    assert!(runs(&accepting, 1).await.unwrap());

    assert_refused(&locks, 2, fix, &format!("{check:?}").to_lowercase()).await;
    let findings = locks.diagnose().await;
    let is_reported = findings.iter().any(|finding| {
        finding.severity == Severity::Error && finding.fix.as_ref().unwrap().contains(fix)
    });
    assert!(is_reported, "{findings:?}");

    // Everything else keeps working, including the replay of a saved result.
    assert!(!runs(&locks, 1).await.unwrap());
    lock_and_release(&locks, "plain").await;
    let idempotent = locks.lock("idempotent").idempotent(FOREVER).name("work");
    let work = async { Ok::<_, LockError>(()) };
    idempotent.run(work).await.unwrap();
    locks
}

/// Retries an order through transient errors, and checks that it is refused without ever running.
async fn until_refused(locks: &LockManager, id: u64) {
    eventually("a refusal", async || {
        let error = runs(locks, id).await.unwrap_err();
        error.to_string().contains("skip_check")
    })
    .await;
}

/// Waits until the order that [`assert_unsafe`] refused has run.
async fn until_accepted(locks: &LockManager) {
    eventually("the order", async || {
        matches!(runs(locks, 2).await, Ok(true))
    })
    .await;
}

/// Starts three lock managers, and checks that only the last one warns of asynchronous replicas. The
/// first doesn't use `#[once]`, and the second skips the check.
async fn assert_warns_once(url: &str, address: &str, advice: &str) {
    let warnings = || {
        let mut warnings = logs_containing(Level::WARN, address);
        warnings.retain(|text| text.contains("skip_check=replication"));
        warnings
    };

    lock_and_release(&connect(url).await, "k").await;
    let silenced = builder(url).skip_check(ServerCheck::Replication);
    assert_starts(&silenced.build().await.unwrap()).await;
    assert_eq!(warnings(), [""; 0]);

    let warned = connect(url).await;
    assert_starts(&warned).await;
    assert_starts(&warned).await;
    let warnings = warnings();
    assert!(
        matches!(&warnings[..], [only] if only.contains(advice)),
        "{warnings:?}"
    );
}

/// Gives a loopback server a name that distlock takes for another machine's.
fn remote(url: &str) -> String {
    url.replace("127.0.0.1", "127.1")
}
