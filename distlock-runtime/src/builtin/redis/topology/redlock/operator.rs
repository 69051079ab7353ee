//! Reads a lock's status across all servers, and revokes locks.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::Redlock;
use super::quorum::Verdict;
use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::builtin::redis::protocol::scripts::{STATUS, Script};
use crate::store::{Holder, Lock, LockStatus};

impl Redlock {
    /// Runs `STATUS` or `REVOKE` on all servers. A majority must reply, which ensures that a
    /// revoked holder can't renew its lock on the remaining servers.
    pub(super) async fn inspect(
        &self,
        script: &'static Script,
        lock: &Lock<'_>,
    ) -> Result<LockStatus> {
        let mut answers = FuturesUnordered::new();
        for node in &self.nodes {
            answers.push(boxed(async move {
                (node.index, node.server.inspect(script, lock).await)
            }));
        }

        let mut count = self.votes();
        let mut copies = Vec::new();
        let mut foreign = Vec::new();
        // The number of servers that have failed or not replied yet.
        let mut unknown = self.nodes.len();
        while let Some((node, answer)) = answers.next().await {
            match answer {
                Ok(status) => {
                    unknown -= 1;
                    copies.extend(status.holders);
                    count.add(node, Ok(true));
                }
                // The key contains something other than a lock, so this server is known to have no
                // copy.
                Err(error) if error.is_foreign() => {
                    unknown -= 1;
                    foreign.push(error);
                    count.add(node, Ok(true));
                }
                Err(error) => count.add(node, Err(error)),
            }

            // `STATUS` needn't wait for servers that can't change the outcome. `REVOKE` waits for
            // all.
            let is_certain =
                self.holder(&copies, 0).is_some() || self.holder(&copies, unknown).is_none();
            if std::ptr::eq(script, &raw const STATUS)
                && count.verdict() == Verdict::Yes
                && is_certain
            {
                break;
            }
        }

        if count.verdict() != Verdict::Yes {
            return Err(count.unanswered(&self.nodes));
        }

        let holder = self.holder(&copies, unknown);
        if let (None, Some(error)) = (&holder, foreign.pop()) {
            return Err(error);
        }

        Ok(LockStatus {
            holders: holder.into_iter().collect(),
            ..LockStatus::new(lock.key)
        })
    }

    /// Returns the holder reported by the most servers, or `None` if that holder can't have a
    /// majority. `unknown` is the number of servers that failed or haven't replied, and so might
    /// also store the holder's lock.
    fn holder(&self, copies: &[Holder], unknown: usize) -> Option<Holder> {
        let of = |one: &Holder| -> Vec<_> {
            copies
                .iter()
                .filter(|copy| (&copy.token, &copy.owner) == (&one.token, &one.owner))
                .collect()
        };
        let own = copies
            .iter()
            .map(of)
            .max_by_key(Vec::len)
            .filter(|own| own.len() + unknown > self.nodes.len() / 2)?;

        let is_revoked = own.iter().any(|copy| copy.is_revoked);
        own.into_iter()
            .max_by_key(|copy| copy.remaining)
            .map(|copy| Holder {
                is_revoked,
                ..copy.clone()
            })
    }
}
