//! Tests for `status`, `list` and `diagnose`.

use std::collections::BTreeSet;
use std::time::SystemTime;

use distlock::__private::lock_token;
use distlock::{LockMode, Severity};

use super::*;

tests![
    status_reports_holders_and_waiters,
    status_reports_when_each_holder_acquired_the_lock(Clock),
    status_reports_a_saved_result_and_its_expiry(Results),
    list_treats_the_prefix_as_a_literal_string,
    list_returns_keys_from_every_page,
    diagnose_passes_and_leaves_no_data_behind
];

/// The tolerance for comparing times, which the stores round to milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

fn stored(mode: Mode) -> LockMode {
    match mode {
        Plain | Write => LockMode::Exclusive,
        Read => LockMode::Read,
        Permits(permits) => LockMode::Permits(permits),
    }
}

async fn status_reports_holders_and_waiters(cx: &Context) {
    let case = async |mode: Mode| {
        let (key, count, before) = (
            format!("{mode:?}"),
            1 + usize::from(mode.is_shared()),
            SystemTime::now() - ROUNDING,
        );
        assert_eq!(
            cx.other.status(&key).await.unwrap(),
            distlock::LockStatus::new(&key)
        );
        let guards = join_all((0..count).map(|_| hold(mode.of(cx.locks.lock(&key))))).await;
        let next = waiter(cx.other.lock(&key)).await;
        if cx.has(Capability::Queue) {
            cx.until_waiters(&key, 1).await;
        }
        let waiters = if cx.has(Capability::Queue) {
            vec![distlock::Waiter::new("other", LockMode::Exclusive)]
        } else {
            vec![]
        };
        until("the waiter", async || {
            cx.other.status(&key).await.unwrap().waiters == waiters
        })
        .await;
        let status = cx.other.status(&key).await.unwrap();
        let tokens: BTreeSet<_> = status
            .holders
            .iter()
            .map(|holder| holder.token.as_deref().unwrap())
            .collect();
        assert_eq!(
            tokens,
            guards
                .iter()
                .map(|guard| lock_token(guard.lease()))
                .collect(),
            "{status:?}"
        );
        for holder in &status.holders {
            assert_eq!(
                (holder.owner.as_str(), holder.mode, holder.is_revoked),
                ("ours", stored(mode), false)
            );
            assert!(
                (before..SystemTime::now() + ROUNDING).contains(&holder.since.unwrap()),
                "{holder:?}"
            );
            assert!(
                (TTL / 2..=TTL + ROUNDING).contains(&holder.remaining.unwrap()),
                "{holder:?}"
            );
        }
        assert_eq!(status.result, None);
        drop(guards);
        next.await.unwrap().release().await.unwrap();
        assert!(!cx.other.status(&key).await.unwrap().is_held());
    };
    join_all(cx.modes().into_iter().map(case)).await;
}

async fn status_reports_when_each_holder_acquired_the_lock(cx: &Context) {
    let case = async |turn| {
        let key = format!("k{turn}");
        let first = hold(cx.other.lock(&key)).await;
        let next =
            start(hold(wait_or_retry(cx.locks.lock(&key).ttl(SHORT_TTL), turn)).boxed()).await;
        // `since` must be later than the start of the wait. It may be earlier than the release,
        // because the request that acquires the lock may already have been sent by then.
        let early = SystemTime::now() + Duration::from_millis(100);
        // Wait long enough to distinguish the start of the wait from its end.
        sleep(Duration::from_millis(1_500)).await;
        first.release().await.unwrap();
        let guard = next.await.unwrap();
        let since = async || {
            cx.other.status(&key).await.unwrap().holders[0]
                .since
                .unwrap()
        };
        let granted = since().await;
        assert!(granted > early, "{:?} early", early.duration_since(granted));
        let mut least = guard.lease().remaining();
        until("a renewal", async || {
            std::mem::replace(&mut least, guard.lease().remaining()) < least
        })
        .await;
        assert!(
            since().await.max(granted).duration_since(granted).unwrap() < ROUNDING,
            "a renewal has changed it"
        );
    };
    join_all([0, 1].map(case)).await;
}

async fn status_reports_a_saved_result_and_its_expiry(cx: &Context) {
    let before = SystemTime::now();
    pay(cx.locks.lock("k"), returns(1)).await.unwrap();
    let expires = cx
        .other
        .status("k")
        .await
        .unwrap()
        .result
        .unwrap()
        .expires
        .unwrap();
    // The range is wide because etcd works in whole seconds, and adds a few seconds so that results
    // can share a lease.
    assert!(
        (before + TTL - Duration::from_secs(2)..SystemTime::now() + TTL + LONG).contains(&expires),
        "{expires:?}"
    );
    assert_eq!(
        cx.other.list("").into_vec().await.unwrap(),
        [],
        "only held locks are listed"
    );
    let _guard = hold(cx.locks.lock("k")).await;
    assert!(
        cx.other.list("").into_vec().await.unwrap()[0]
            .result
            .is_some()
    );
}

async fn keys(locks: &LockManager, prefix: &str) -> Vec<String> {
    let mut keys: Vec<_> = locks
        .list(prefix)
        .into_vec()
        .await
        .unwrap()
        .into_iter()
        .map(|lock| lock.key)
        .collect();
    keys.sort();
    keys
}

async fn list_treats_the_prefix_as_a_literal_string(cx: &Context) {
    let long = "ä".repeat(300);
    let mut all = [
        "a",
        "a*",
        "a*b",
        "a%b",
        "a_b",
        "a/b",
        "a[b]",
        "a\\",
        "a}:line",
        "A",
        "%results/x",
        ".a",
        "z\n'",
        &long,
    ];
    all.sort_unstable();
    let guard = hold(cx.locks.lock_all(all)).await;
    for prefix in [
        "", "a", "a*", "a%", "a_", "a/", "a[", "a\\", "a}", "%", "ä", "?", "b", &long,
    ] {
        let expected: Vec<_> = all
            .iter()
            .copied()
            .filter(|key| key.starts_with(prefix))
            .collect();
        assert_eq!(keys(&cx.other, prefix).await, expected, "`{prefix}`");
    }
    guard.release().await.unwrap();
    assert_eq!(keys(&cx.other, "").await, [""; 0]);
}

async fn list_returns_keys_from_every_page(cx: &Context) {
    // Create more locks than fit on one page. The largest page size of any store is 2,000.
    // Kubernetes is slow, but its page size is only 500, so it can use fewer locks. We detect it by
    // its missing `Queue` capability.
    let count = if cx.has(Capability::Queue) {
        2_100
    } else {
        520
    };
    let all: Vec<_> = (0..count).map(|number| format!("k{number:04}")).collect();
    let mut guards = Vec::new();
    for chunk in all.chunks(50) {
        guards.push(hold(cx.locks.lock_all(chunk)).await);
    }
    assert!(
        keys(&cx.other, "k").await == all,
        "a key is missing or repeated"
    );
    for guard in guards {
        guard.release().await.unwrap();
    }
}

/// Some findings are expected, because the test servers don't sync to disk and some are behind a
/// connection pooler.
async fn diagnose_passes_and_leaves_no_data_behind(cx: &Context) {
    let findings = cx.locks.diagnose().await;
    let is_fine = |check| {
        findings
            .iter()
            .any(|finding| finding.check == check && finding.severity == Severity::Ok)
    };
    assert!(
        is_fine("permissions") && is_fine("latency"),
        "{findings:#?}"
    );
    assert_eq!(
        is_fine("version") && is_fine("tls"),
        cx.has(Capability::Servers),
        "{findings:#?}"
    );
    assert_eq!(
        is_fine("fencing"),
        cx.has(Capability::Fencing),
        "{findings:#?}"
    );
    assert_eq!(
        findings.iter().any(|finding| finding.check == "store"),
        !cx.has(Capability::Url),
        "{findings:#?}"
    );
    let is_expected = |check| {
        [
            "store",
            "file system",
            "persistence",
            "pooler",
            "compaction",
        ]
        .contains(&check)
    };
    assert!(
        findings
            .iter()
            .all(|finding| finding.severity == Severity::Ok || is_expected(finding.check)),
        "{findings:#?}"
    );
    assert!(
        cx.entries()
            .await
            .iter()
            .all(|(_, entry)| *entry != Entry::Result)
    );
}
