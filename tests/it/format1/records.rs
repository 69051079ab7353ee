//! Tests that a result saved by the old version is replayed for the same request, and that any
//! other request is rejected.

use std::fmt::Debug;

use distlock::{IdempotentRequest, LockError, LockManager};

use super::shop::{self, Cart, Ledger, Receipt, Runs};
use super::{DAY, Fixture};

pub(super) async fn results_saved_by_annotated_functions_are_replayed(_: &Fixture) {
    let runs = Runs::default();
    attribute_calls(&runs).await;
    assert_eq!(runs.count(), 0, "functions ran again");
}

async fn attribute_calls(runs: &Runs) {
    shop::ship(1, runs).await.unwrap();
    assert_eq!(
        shop::pay(1, 1200, runs).await.unwrap(),
        Receipt {
            order: 1,
            cents: 1200
        }
    );
    // Including their JSON quotes, these strings are 100 and 101 bytes long. The limit is 100
    // bytes, so the first fingerprint is stored verbatim and the second is hashed.
    assert_eq!(shop::note(1, &"a".repeat(98), runs).await.unwrap(), 98);
    assert_eq!(shop::note(2, &"a".repeat(99), runs).await.unwrap(), 99);
    assert_eq!(
        shop::check_out(1, &Cart::short(), runs).await.unwrap(),
        1200
    );
    assert_eq!(shop::check_out(2, &Cart::long(), runs).await.unwrap(), 1200);
    assert_eq!(shop::transfer(2, 1, 500, runs).await.unwrap(), 500);
    assert_eq!(Ledger(runs).book(1).await.unwrap(), 1);
    assert_eq!(shop::handle(1, Cart::short(), runs).await.unwrap(), 1);
    assert_eq!(shop::label(1, runs).await.unwrap(), "label \"1\"");
    assert_eq!(shop::redeem("50%}off", runs).await.unwrap(), "50%}off");
}

pub(super) async fn results_saved_by_manual_calls_are_replayed(Fixture { locks, .. }: &Fixture) {
    let runs = Runs::default();
    request_calls(locks, &runs).await;
    assert_eq!(runs.count(), 0, "futures ran again");
}

async fn request_calls(locks: &LockManager, runs: &Runs) {
    let requests = [
        locks.lock("job:plain").idempotent(DAY).name("work"),
        locks
            .lock("job:number")
            .idempotent(DAY)
            .name("work")
            .fingerprint(&1200),
        locks
            .lock("job:none")
            .idempotent(DAY)
            .name("work")
            .fingerprint(&None::<u32>),
        locks
            .lock("job:short")
            .idempotent(DAY)
            .name("work")
            .fingerprint(&Cart::short()),
        locks
            .lock("job:long")
            .idempotent(DAY)
            .name("work")
            .fingerprint(&Cart::long()),
        locks
            .lock_all(["job:c", "job:b", "job:a"])
            .idempotent(DAY)
            .name("work"),
        locks.lock("job:50%}off").idempotent(DAY).name("work"),
    ];
    for (index, request) in requests.into_iter().enumerate() {
        assert_eq!(
            request
                .run(async { runs.add(Ok::<_, LockError>(index)) })
                .await
                .unwrap(),
            index
        );
    }
}

pub(super) async fn a_saved_serialization_error_is_replayed(_: &Fixture) {
    let answer = shop::count_stock(1, &Runs::default()).await;
    let Err(LockError::UnreadableResult { reason, .. }) = answer else {
        panic!("{answer:?}")
    };
    assert!(reason.contains("key must be a string"), "{reason}");
}

pub(super) async fn a_call_with_a_different_fingerprint_is_rejected(
    Fixture { locks, .. }: &Fixture,
) {
    let runs = &Runs::default();
    assert_refused(shop::pay(1, 1201, runs).await);
    assert_refused(shop::note(1, &"b".repeat(98), runs).await);
    assert_refused(shop::note(2, &"b".repeat(99), runs).await);
    assert_refused(shop::check_out(1, &Cart::short().with_coupon(), runs).await);
    assert_refused(shop::check_out(2, &Cart::long().with_coupon(), runs).await);
    assert_refused(shop::transfer(2, 1, 501, runs).await);
    for key in [
        "job:plain",
        "job:number",
        "job:none",
        "job:short",
        "job:long",
        "job:50%}off",
    ] {
        assert_refused(
            run(locks
                .lock(key)
                .idempotent(DAY)
                .name("work")
                .fingerprint(&1201))
            .await,
        );
    }
    for key in ["job:number", "job:none", "job:short", "job:long"] {
        assert_refused(run(locks.lock(key).idempotent(DAY).name("work")).await);
    }
}

pub(super) async fn a_call_from_a_different_function_is_rejected(Fixture { locks, .. }: &Fixture) {
    let runs = &Runs::default();
    assert_refused(shop::recall(1, runs).await);
    assert_refused(shop::handle(1, "another type", runs).await);
    for key in [
        "parcel:1",
        "entry:1",
        "event:1",
        "label:1",
        "shelf:1",
        "coupon:50%25}off",
    ] {
        assert_refused(run(locks.lock(key).idempotent(DAY).name("work")).await);
    }
}

pub(super) async fn a_call_with_a_different_list_of_keys_is_rejected(
    Fixture { locks, .. }: &Fixture,
) {
    assert_refused(shop::transfer(2, 3, 500, &Runs::default()).await);
    assert_refused(run(locks.lock("job:c").idempotent(DAY).name("work")).await);
    assert_refused(
        run(locks
            .lock_all(["job:c", "job:a", "job:b"])
            .idempotent(DAY)
            .name("work"))
        .await,
    );
    assert_refused(
        run(locks
            .lock_all(["job:plain", "job:a"])
            .idempotent(DAY)
            .name("work"))
        .await,
    );
}

pub(super) async fn a_call_runs_again_after_forget_deletes_its_old_result(
    Fixture { locks, .. }: &Fixture,
) {
    let runs = Runs::default();
    assert!(
        locks.forget("order:1").await.unwrap(),
        "the record wasn't found"
    );
    for _ in 0..2 {
        assert_eq!(
            shop::pay(1, 700, &runs).await.unwrap(),
            Receipt {
                order: 1,
                cents: 700
            }
        );
    }
    assert_eq!(runs.count(), 1);
}

async fn run(request: IdempotentRequest) -> Result<usize, LockError> {
    request.run(async { Ok(0) }).await
}

#[track_caller]
pub(super) fn assert_refused<T: Debug>(answer: Result<T, LockError>) {
    let error = answer.unwrap_err();
    assert!(
        matches!(error, LockError::DifferentRequest { .. }),
        "{error:?}"
    );
}
