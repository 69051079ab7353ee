//! Probes that check whether a store can save results, marks and job state.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{PROBE_TTL, Probed, probe, refused, release};
use crate::store::{
    CLEARED_MARK, Cause, Finding, Lock, MARK_SUFFIX, Save, Severity, Store, StoreError,
};

const RESULT: &str = "{}";

/// The outcomes of the probes.
#[derive(Default)]
pub(super) struct Saved {
    pub(super) results: Vec<Probed>,
    /// The error to report if the store grants an idempotent call's lock but can't save its result.
    pub(super) unsafe_finding: Option<Finding>,
}

pub(super) async fn features(store: &dyn Store, lock: Lock<'_>) -> Saved {
    // Use the same suffixes as real keys, because an ACL may match on them.
    let keys = [":result", MARK_SUFFIX, "@status"].map(|end| format!("{}{end}", lock.key));
    let [result, mark, state] = keys.each_ref().map(|key| Lock { key, ..lock });
    let result = Lock {
        idempotent: true,
        save: Some(Save {
            result: RESULT,
            keep: PROBE_TTL,
            late: false,
        }),
        ..result
    };

    let mut saved = Saved::default();
    if store.check(&result).is_err() {
        return saved;
    }

    let was_granted = AtomicBool::new(false);
    match save(store, result, &was_granted).await {
        Err(error) if was_granted.into_inner() && !error.is_transient() => {
            let what = "a retry would repeat completed work, because saved results";
            saved.unsafe_finding = Some(refused(Severity::Error, what, &error));
        }
        probed => saved.results.push(("idempotent calls", probed)),
    }

    // Probe `forget` separately, and report a failure only as a warning. A user without permission
    // to delete results can still save them.
    let forgotten = store.forget(result).await;
    if matches!(saved.results[..], [(_, Ok(()))]) {
        saved
            .results
            .push(("calls to `forget`", forgotten.map(drop)));
    }

    for (feature, lock, texts) in [
        // Write only `CLEARED_MARK`, which is treated as if there were no mark. Any other value
        // would make a concurrent `status` report the test key as in doubt.
        ("at-most-once calls", mark, [CLEARED_MARK; 2]),
        ("scheduled jobs", state, ["{}", "[]"]),
    ] {
        saved
            .results
            .push((feature, replace(store, lock, texts).await));
    }

    saved
}

/// Saves a result while releasing its lock, and then reads the result back.
async fn save(
    store: &dyn Store,
    lock: Lock<'_>,
    was_granted: &AtomicBool,
) -> Result<(), StoreError> {
    let while_held = async {
        was_granted.store(true, Ordering::Relaxed);
        Ok(())
    };
    let probed = probe(store, lock, while_held).await;
    if probed.is_err() {
        // If the save failed, the store didn't release the lock either, so release it again without
        // the result.
        let _ = release(store, Lock { save: None, ..lock }).await;
    }
    probed?;

    match store.result(lock).await {
        Err(error) if error.is(Cause::NotImplemented) => Ok(()),
        found => expect(found?.as_deref(), Some(RESULT)),
    }
}

/// Creates, replaces and deletes a value by compare-and-swap.
async fn replace(
    store: &dyn Store,
    lock: Lock<'_>,
    [first, second]: [&str; 2],
) -> Result<(), StoreError> {
    let replaced = async {
        for (old, new, keep) in [
            (None, first, PROBE_TTL),
            (Some(first), second, PROBE_TTL),
            (Some(second), first, Duration::ZERO),
        ] {
            let found = store.replace_result(lock, old, new, keep).await?;
            expect(found.as_deref(), old)?;
        }
        Ok(())
    }
    .await;

    // Clean up, because a failed replacement may leave the key locked, and a deletion may leave a
    // placeholder behind.
    if replaced.is_err() {
        let _ = release(store, lock).await;
    }
    let _ = store.forget(lock).await;
    replaced
}

fn expect(found: Option<&str>, written: Option<&str>) -> Result<(), StoreError> {
    if found == written {
        return Ok(());
    }
    Err(StoreError::permanent(
        "the store confirmed a write, but didn't return the written value when it was read back",
    ))
}
