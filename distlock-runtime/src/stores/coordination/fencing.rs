//! Fencing tokens: a stored base, plus `STEP` times the revision of a write that proves that the lock is held.
//!
//! Revisions and the base only rise, and a holder reads the base while it holds the lock. So tokens rise without any clock. The base is
//! raised to keep tokens above the time in microseconds, which those of Redis and PostgreSQL are. That carries them over a move from
//! another store, and over a restored backup.

use super::attempt::{ROUNDS, races};
use super::{CoordinatedStore, Reply, Service};
use crate::FencingToken;
use crate::clock::unix_micros;
use crate::store::{Lock, StoreError};

/// How far a raise goes beyond the present, in microseconds. So there is at most one a second.
const LEAD: i64 = 1_000_000;

const STEP: i64 = FencingToken::STEP.cast_signed();

impl<S: Service> CoordinatedStore<S> {
    /// Returns `None` if the lock isn't held.
    pub(super) async fn mint(&self, lock: &Lock<'_>) -> Reply<Option<FencingToken>> {
        let lock = &Lock { save: None, ..*lock };
        let Some(revision) = self.registry.get(lock).and_then(|record| Some(record.granted()?.revision)) else {
            return Ok(None);
        };
        let lowest = unix_micros().cast_signed().saturating_sub(STEP.saturating_mul(revision));
        let base = self.base_from(lowest, lock).await?;
        let Some(node) = self.rewrite(lock, true).await? else { return Ok(None) };
        let token = u64::try_from(base.saturating_add(STEP.saturating_mul(node.revision))).ok();
        let used_up = || StoreError::permanent("the store's fencing tokens have passed 2^53");
        token.and_then(FencingToken::new).map(Some).ok_or_else(used_up)
    }

    async fn base_from(&self, lowest: i64, lock: &Lock<'_>) -> Reply<i64> {
        for _ in 0..ROUNDS {
            match self.service.base(lock.timeout).await? {
                Some(base) if base.value >= lowest => return Ok(base.value),
                old => self.service.set_base(old, lowest.saturating_add(LEAD), lock.timeout).await?,
            }
        }
        Err(races())
    }
}
