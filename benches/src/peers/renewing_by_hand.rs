//! The hand-written Redis lock with a renewal task for each call. Like distlock, it keeps the lock
//! if a call takes longer than the ttl.

use tokio::task::JoinHandle;

use super::Peer;
use super::by_hand::{ByHand, Held};

#[derive(Clone)]
pub(crate) struct RenewingByHand(ByHand);

impl RenewingByHand {
    pub(crate) async fn connect(url: &str) -> RenewingByHand {
        RenewingByHand(ByHand::connect(url).await)
    }
}

impl Peer for RenewingByHand {
    type Held = (Held, JoinHandle<()>);

    async fn acquire(&self, key: &str) -> Self::Held {
        let held = self.0.acquire(key).await;
        let renewal = self
            .0
            .clone()
            .keep_renewing(held.key.clone(), held.token.clone());
        (held, tokio::spawn(renewal))
    }

    async fn release((held, renewal): Self::Held) {
        renewal.abort();
        ByHand::release(held).await;
    }
}
