//! Tests what the edits that the compiler asks for do to the results and marks that are already
//! saved. The versions of a function have the same `name`.

use super::*;

#[tokio::test(start_paused = true)]
async fn results_and_marks_survive_a_change_of_the_window_and_keep_their_expiry() {
    #[once(key = "order:<id>", name = "pay", idempotent = "24h")]
    async fn before(id: u64, cents: u64) -> Result<u64, LockError> {
        (cents > 0).then_some(1).ok_or(LockError::NotInstalled)
    }
    #[once(key = "order:<id>", name = "pay", idempotent = "1m")]
    async fn shorter(id: u64, cents: u64) -> Result<u64, LockError> {
        Ok(2)
    }
    #[once(key = "order:<id>", name = "pay", idempotent = "30d")]
    async fn longer(id: u64, cents: u64) -> Result<u64, LockError> {
        Ok(3)
    }

    let (_, locks, _) = start().await;
    locks.scope(before(1, 500)).await.unwrap();
    locks.scope(before(2, 0)).await.unwrap_err();

    sleep(DAY / 2).await;
    assert_eq!(locks.scope(shorter(1, 500)).await.unwrap(), 1);
    assert_eq!(locks.scope(longer(1, 500)).await.unwrap(), 1);
    assert!(is_other_request(&locks.scope(longer(1, 900)).await));

    sleep(DAY).await;
    assert_eq!(locks.scope(longer(1, 500)).await.unwrap(), 3);
    assert_eq!(locks.scope(before(1, 500)).await.unwrap(), 3);
    let in_doubt = locks.scope(shorter(2, 0)).await;
    assert!(
        matches!(in_doubt, Err(LockError::InDoubt { .. })),
        "{in_doubt:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_new_fingerprint_rejects_earlier_calls_until_their_results_expire_but_skip_does_not() {
    #[distributed_lock(key = "refund:<id>", name = "refund", idempotent = "24h", skip(cents))]
    async fn skipping(id: u64, cents: u64) -> Result<u64, LockError> {
        Ok(cents)
    }
    #[distributed_lock(key = "refund:<id>", name = "refund", idempotent = "24h", fingerprint = cents)]
    async fn comparing(id: u64, cents: u64) -> Result<u64, LockError> {
        Ok(cents)
    }

    let (_, locks, _) = start().await;
    locks.scope(skipping(1, 500)).await.unwrap();
    assert_eq!(locks.scope(skipping(1, 900)).await.unwrap(), 500);
    let retry = locks.scope(comparing(1, 500)).await;
    assert!(is_other_request(&retry));
    let advice = retry.unwrap_err().to_string();
    assert!(advice.contains("a retry of the same work"), "{advice}");

    // During the deployment, the old version doesn't repeat the new version's work either.
    locks.scope(comparing(2, 500)).await.unwrap();
    assert!(is_other_request(&locks.scope(skipping(2, 500)).await));

    sleep(DAY + SECOND).await;
    assert_eq!(locks.scope(comparing(1, 900)).await.unwrap(), 900);
}

struct Refund {
    order: u64,
    cents: u64,
}

impl Refund {
    #[once(
        key = "refund:<self.order>",
        name = "refund",
        idempotent = "24h",
        skip(self)
    )]
    async fn skipping(&self) -> Result<u64, LockError> {
        Ok(self.cents)
    }

    #[once(key = "refund:<self.order>", name = "refund", idempotent = "24h", fingerprint = self.cents)]
    async fn comparing(&self) -> Result<u64, LockError> {
        Ok(self.cents)
    }
}

#[tokio::test(start_paused = true)]
async fn comparing_fields_of_self_rejects_earlier_calls_but_skipping_self_does_not() {
    let (_, locks, _) = start().await;
    let refund = |cents| Refund { order: 1, cents };

    locks.scope(refund(500).skipping()).await.unwrap();
    assert_eq!(locks.scope(refund(900).skipping()).await.unwrap(), 500);
    assert!(is_other_request(
        &locks.scope(refund(500).comparing()).await
    ));
}
