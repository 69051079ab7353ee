//! Checks that a request does no harm to another user of its token.

use distlock::store::{Acquired, Lock, LockMode};
use futures_util::FutureExt;
use harness::proxy::{Trip, Way};

use super::*;

fn lock(key: &str) -> Lock<'_> {
    let mut lock = Lock::new(key, "token", FOREVER / 2);
    lock.timeout = LONG;
    lock
}

/// Asserts that a shutdown doesn't remove a lock that was a reservation when the shutdown began.
/// The writer belongs to another lock manager that shares the store.
pub(super) async fn a_shutdown_spares_a_winning_retry(
    address: &str,
    url_at: impl Fn(&str) -> String,
) {
    const PAUSE: Duration = Duration::from_secs(1);
    let proxy = Proxy::start_before(address.to_owned(), free_port()).await;
    let other = connect(url_at(address)).await;
    let locks = connect(url_at(&proxy.address())).await;
    let store = locks.store();

    // On a slow machine, the reservation may expire before the retry, so we start over.
    for round in 1..=100 {
        let key = format!("reserved{round}");
        let mut reader = lock(&key);
        (reader.token, reader.mode) = ("reader", LockMode::Read);
        other.store().acquire(&[reader]).await.unwrap();

        let mut writer = [lock(&key)];
        writer[0].next_try = Some(PAUSE);
        let reserved = Instant::now();
        let refused = store.acquire(&writer).await.unwrap();
        assert!(matches!(refused, Acquired::Refused(_)), "{refused:?}");
        other.store().release(&[reader], &|_, _| ()).await;

        proxy.arm(r#""waits":null"#, 0, Trip::Hold(Way::Replies));
        let shut_down = async {
            proxy.tripped(round).await;
            let had_reservation = reserved.elapsed() < PAUSE;

            let mut disconnect = store.disconnect();
            let has_finished = (&mut disconnect).now_or_never().is_some();
            proxy.pass();
            if !has_finished {
                disconnect.await;
            }
            had_reservation
        };
        let (granted, had_reservation) = tokio::join!(store.acquire(&writer), shut_down);

        assert!(matches!(granted, Ok(Acquired::Granted(_))), "{granted:?}");
        let status = other.status(&key).await.unwrap();
        assert!(status.is_held(), "the shutdown removed the writer's lock");
        if had_reservation {
            return;
        }
    }
    panic!("the reservation always expired before the retry");
}
