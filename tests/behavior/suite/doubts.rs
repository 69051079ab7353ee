//! An operator finds the keys in doubt, and ends each doubt.

use super::at_most_once::{KEEP, charge, leave_in_doubt, must_not_run};
use super::*;

tests![
    only_doubts_are_listed(Results),
    any_key_is_listed(Results),
    resolve_saves_a_result(Results),
    forget_deletes_under_the_lock(Results),
    forget_spares_a_live_call(Results)
];

async fn listed(cx: &Context, prefix: &str) -> Vec<String> {
    let mut keys: Vec<_> = cx
        .other
        .doubts(prefix)
        .await
        .unwrap()
        .into_iter()
        .map(|doubt| doubt.key)
        .collect();
    keys.sort();
    keys
}

async fn only_doubts_are_listed(cx: &Context) {
    charge(cx.locks.lock("order:paid"), returns(1))
        .await
        .unwrap();
    pay(cx.locks.lock("order:plain"), returns(1)).await.unwrap();
    let live = Call::of(|work| charge(cx.locks.lock("order:live"), work)).await;
    for key in ["order:1", "order:2", "order:forgotten", "refund:1"] {
        leave_in_doubt(cx.locks.lock(key)).await;
    }
    assert!(cx.other.forget("order:forgotten").await.unwrap());
    let _refund = hold(cx.locks.lock("order:2")).await;
    assert_eq!(listed(cx, "order:").await, ["order:1", "order:2"]);
    assert_eq!(
        cx.other.list("").into_vec().await.unwrap().len(),
        2,
        "a mark is no lock"
    );
    let doubt = cx.other.doubt("order:1").await.unwrap().unwrap();
    assert_eq!(doubt.owner, "ours");
    assert!(doubt.expires.unwrap() > doubt.since + KEEP / 2);
    assert_eq!(cx.other.doubt("order:live").await.unwrap(), None);
    live.finish().await.unwrap();
}

async fn any_key_is_listed(cx: &Context) {
    let long = "ä".repeat(511);
    let mut keys = vec![
        format!("{long}a"),
        format!("{long}b"),
        "/".repeat(300),
        "50%off {a} *?".to_owned(),
    ];
    for key in &keys {
        leave_in_doubt(cx.locks.lock(key)).await;
    }
    keys.sort();
    assert_eq!(listed(cx, "").await, keys);
    assert_eq!(listed(cx, &format!("{long}b")).await, [format!("{long}b")]);
    assert_eq!(listed(cx, "50%off {a} *").await, ["50%off {a} *?"]);
}

async fn resolve_saves_a_result(cx: &Context) {
    #[distributed_lock(key = "order:<id>", idempotent = "1h", at_most_once, fingerprint = cents)]
    async fn pay(id: u32, cents: u32) -> Outcome {
        Err(LockError::NotInstalled)
    }

    assert!(
        !cx.other.resolve("order:1", &5).await.unwrap(),
        "nothing has begun"
    );
    pay(1, 100).await.unwrap_err();
    assert!(cx.other.resolve("order:1", &"a typo").await.unwrap());
    assert!(matches!(
        pay(1, 100).await,
        Err(LockError::UnreadableResult { .. })
    ));
    assert!(cx.other.resolve("order:1", &5).await.unwrap());
    assert_eq!(pay(1, 100).await.unwrap(), 5);
    assert!(matches!(
        pay(1, 200).await,
        Err(LockError::DifferentRequest { .. })
    ));
    assert!(listed(cx, "").await.is_empty());

    charge(cx.locks.lock("paid"), returns(1)).await.unwrap();
    assert!(
        !cx.other.resolve("paid", &5).await.unwrap(),
        "a function's own result stays"
    );
    assert_eq!(
        charge(cx.locks.lock("paid"), must_not_run()).await.unwrap(),
        1
    );
}

async fn forget_spares_a_live_call(cx: &Context) {
    let live = Call::of(|work| charge(cx.locks.lock("k"), work)).await;
    assert!(cx.other.forget("k").await.unwrap_err().is_busy());
    assert!(cx.other.resolve("k", &5).await.unwrap_err().is_busy());
    live.finish().await.unwrap();
    assert!(cx.other.forget("k").await.unwrap());
    assert_eq!(
        charge(cx.locks.lock("k"), returns(2)).await.unwrap(),
        2,
        "the mark goes with the result"
    );
}

/// Otherwise a late deletion could hit the result of the next call.
async fn forget_deletes_under_the_lock(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    leave_in_doubt(cx.locks.lock("k")).await;
    assert!(locks.forget("k").await.unwrap());
    assert!(
        !spy.requests().contains(&"forget"),
        "a doubt has no result to delete"
    );
    charge(cx.locks.lock("k"), returns(1)).await.unwrap();
    spy.inject(Fault::HoldAnswersTo("forget"));
    let forgetting = tokio::spawn(async move { locks.forget("k").await });
    until("the deletion", async || spy.requests().contains(&"forget")).await;
    assert!(cx.other.lock("k").acquire().await.unwrap_err().is_busy());
    spy.heal();
    assert!(forgetting.await.unwrap().unwrap());
}
