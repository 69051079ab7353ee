//! Reads a lock's status across all servers, and revokes locks.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::Redlock;
use super::quorum::Verdict;
use crate::base::erased::{boxed, sort_by_key};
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
                !self.holders(&copies, 0).is_empty() || self.holders(&copies, unknown).is_empty();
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

        let holders = self.holders(&copies, unknown);
        if let ([], Some(error)) = (holders.as_slice(), foreign.pop()) {
            return Err(error);
        }

        Ok(LockStatus {
            holders,
            ..LockStatus::new(lock.key)
        })
    }

    /// Returns each caller that could have a majority, starting with the one that the most servers
    /// reported. `unknown` is the number of servers that failed or haven't replied.
    ///
    /// Those servers may hide which of two callers holds the lock. Both are returned then, because
    /// revoking only the more likely one could leave the real holder running.
    fn holders(&self, copies: &[Holder], unknown: usize) -> Vec<Holder> {
        let mut by_caller = BTreeMap::<_, Vec<_>>::new();
        for copy in copies {
            let caller = (&copy.token, &copy.owner);
            by_caller.entry(caller).or_default().push(copy);
        }

        let mut callers: Vec<_> = by_caller.into_values().collect();
        callers.retain(|own| own.len() + unknown > self.nodes.len() / 2);
        sort_by_key(&mut callers, |own| Reverse(own.len()));

        let merge = |own: Vec<&Holder>| {
            Some(Holder {
                is_revoked: own.iter().any(|copy| copy.is_revoked),
                ..own.into_iter().max_by_key(|copy| copy.remaining)?.clone()
            })
        };
        callers.into_iter().filter_map(merge).collect()
    }
}
