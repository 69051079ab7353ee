//! The leases of those who share a lock: renewed, lost and ended each for itself.

use std::sync::Mutex;
use std::time::Duration;

use distlock::LostReason;
use distlock::store::{Acquired, Lock, LockMode, Renewed};

use super::{Kind, has_shares, nothing_is_left, owned, shares};
use crate::calls::{Call, brisk};
use harness::eventually::soon;
use harness::faketime::FakeClock;
use harness::server::Server;

const SHARED: [Kind; 2] = [Kind::Read, Kind::Permits(3)];
/// Renewed every half second and more, which two slow cores get done in time.
const TTL: Duration = Duration::from_secs(2);

#[tokio::test]
async fn a_share_that_is_taken_away_stops_its_own_body_alone() {
    let server = Server::start().await;
    let manager = owned(&server, "one").await;
    for kind in SHARED {
        let other = Call::under(kind.lock(&manager, "k").ttl(TTL)).await;
        let before = shares(&server, "k").await;
        let call = Call::under(kind.lock(&manager, "k").ttl(TTL)).await;
        let now = shares(&server, "k").await;
        let ours = now.iter().find(|share| share.member != before[0].member).unwrap();
        let (_, value) = ours.member.split_once(':').unwrap();
        let mode = match kind {
            Kind::Permits(permits) => LockMode::Permits(permits),
            _ => LockMode::Read,
        };
        let (token, _) = value.split_once('/').unwrap();
        let mut lock = Lock::new("k", token, TTL);
        (lock.mode, lock.owner) = (mode, "one");
        let released = Mutex::new(None);
        manager.store().release(&[lock], &|_, answer| *released.lock().unwrap() = Some(answer.unwrap())).await;
        assert!(released.into_inner().unwrap().unwrap().held);
        assert_eq!(call.ended().await.unwrap_err().lost(), LostReason::Gone);
        assert!(other.body.is_running());
        has_shares(&server, "k", 1).await;
        other.finished().await.unwrap();
        assert_eq!(server.keys().await, [""; 0]);
    }
}

#[tokio::test]
async fn what_is_renewed_after_the_server_s_clock_was_set_back_lasts_for_its_ttl() {
    let clock = FakeClock::new();
    let server = Server::options().clock(&clock).start().await;
    let manager = owned(&server, "one").await;
    for (hours, mode) in (1..).zip([LockMode::Exclusive, LockMode::Read, LockMode::Permits(2)]) {
        let mut lock = Lock::new("k", "00000000-0000-4000-8000-000000000000", TTL);
        lock.mode = mode;
        assert!(matches!(manager.store().acquire(&[lock]).await.unwrap(), Acquired::Granted(_)));
        clock.jump_to(-3_600 * hours);
        manager.store().renew(&[lock], &|_, answer| assert_eq!(answer.unwrap(), Renewed::Extended, "{mode:?}")).await;
        // By the old clock it would last for an hour.
        let request = Kind::Write.lock(&manager, "k").retry(u32::MAX).backoff(brisk());
        soon("its end", request.acquire()).await.unwrap().release().await.unwrap();
        nothing_is_left(&server).await;
    }
}
