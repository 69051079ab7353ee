//! Checks `forget` on etcd and Kubernetes. On these stores, `forget` takes two requests: it reads
//! the result, and then deletes the result only if it hasn't changed.

use distlock::store::Lock;
use harness::proxy::Trip;

use super::*;

/// Asserts that a delayed deletion doesn't remove a result that was saved in the meantime.
/// `deletion` is a substring that identifies the delete request, so that the proxy can delay it.
/// `url_at` builds the store's URL from an address.
pub(super) async fn spares_a_newer_result(
    address: &str,
    url_at: impl Fn(&str) -> String,
    deletion: &str,
) {
    let proxy = Proxy::start_before(address.to_owned(), free_port()).await;
    let (locks, slow) = (
        connect(url_at(address)).await,
        connect(url_at(&proxy.address())).await,
    );
    let pay = async |receipt: u32| {
        let request = locks
            .lock("forgotten")
            .wait(LONG)
            .idempotent(FOREVER)
            .name("work");
        request
            .run(async { Ok::<_, LockError>(receipt) })
            .await
            .unwrap()
    };
    pay(1).await;

    proxy.arm(deletion, 0, Trip::Late(Duration::from_secs(2)));
    let store = slow.store();
    let mut lock = Lock::new("forgotten", "", LONG);
    lock.timeout = LONG;
    let replace = async {
        proxy.tripped(1).await;
        eventually("the deletion", async || {
            locks.forget("forgotten").await.is_ok()
        })
        .await;
        pay(2).await
    };

    // Ignore the outcome of `forget`, because on a slow machine the delayed deletion may arrive
    // first and succeed.
    let (_, second) = tokio::join!(store.forget(lock), replace);
    assert_eq!([second, pay(3).await], [2, 2]);
}
