//! A hand-written lock across several servers. It sends each request to all servers concurrently,
//! and needs a majority to agree.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use redis::RedisResult;

use super::Peer;
use super::by_hand::ByHand;

#[derive(Clone)]
pub(crate) struct Majority(Arc<[ByHand]>);

pub(crate) struct Held {
    servers: Majority,
    key: String,
    token: String,
}

impl Majority {
    pub(crate) async fn connect(urls: &[String]) -> Majority {
        let mut servers = Vec::new();
        for url in urls {
            servers.push(ByHand::connect(url).await);
        }
        Majority(servers.into())
    }

    /// Returns whether a majority of the servers agrees. It returns as soon as a majority does, so
    /// an unresponsive server doesn't slow it down.
    async fn agree<F: Future<Output = RedisResult<bool>>>(
        &self,
        ask: impl Fn(ByHand) -> F,
    ) -> bool {
        let mut answers: FuturesUnordered<F> = self.0.iter().cloned().map(ask).collect();
        let mut yes = 0;
        while let Some(answer) = answers.next().await {
            yes += usize::from(answer.unwrap_or(false));
            if yes > self.0.len() / 2 {
                return true;
            }
        }
        false
    }
}

impl Peer for Majority {
    type Held = Held;

    async fn acquire(&self, key: &str) -> Held {
        let held = Held {
            servers: self.clone(),
            key: key.to_owned(),
            token: uuid::Uuid::new_v4().to_string(),
        };
        let (key, token) = (&held.key, &held.token);
        let agreed = self
            .agree(async |mut server| server.try_acquire(key, token).await)
            .await;
        assert!(agreed, "nobody else wants it");
        held
    }

    async fn release(
        Held {
            servers,
            key,
            token,
        }: Held,
    ) {
        let (key, token) = (&key, &token);
        assert!(
            servers
                .agree(async |mut server| server.try_release(key, token).await)
                .await,
            "it was ours"
        );
    }
}
