//! Several locks at once, of one kind.

use std::time::Duration;

use distlock::Backoff;

use super::{Kind, is_refused, nothing_but, nothing_is_left, owned, reservation_of};
use crate::calls::{FOR_EVER, brisk};
use harness::eventually::{eventually, soon};
use harness::server::Server;

#[tokio::test]
async fn a_group_that_comes_back_holds_newcomers_back_on_all_its_keys() {
    let server = Server::start().await;
    let (one, other) = (owned(&server, "one").await, owned(&server, "other").await);
    for kind in [Kind::Write, Kind::Permits(2)] {
        let reader = Kind::Read.lock(&one, "b").ttl(FOR_EVER).acquire().await.unwrap();
        let pause = Duration::from_secs(1);
        let request = kind.of(other.lock_all(["a", "b", "c"])).ttl(FOR_EVER).retry(u32::MAX);
        let group = tokio::spawn(request.backoff(Backoff::new(pause, pause).unwrap()).acquire());
        for key in ["a", "b", "c"] {
            eventually("its reservation", || async { server.exists(&reservation_of(key)).await }).await;
            let told = is_refused(Kind::Read.lock(&one, key)).await;
            assert_eq!(told, "another caller, which waits for it", "{kind:?}, {key}");
        }
        group.abort();
        assert!(group.await.unwrap_err().is_cancelled());
        nothing_but(&server, "b").await;
        let readers = Kind::Read.of(one.lock_all(["a", "b", "c"])).retry(u32::MAX).backoff(brisk());
        soon("the readers", readers.acquire()).await.unwrap().release().await.unwrap();
        reader.release().await.unwrap();
        nothing_is_left(&server).await;
        server.query::<()>(&redis::cmd("FLUSHALL")).await.unwrap();
    }
}
