//! Fencing tokens: a stored base, plus `STEP` times the revision of a write that proves that the
//! lock is held.
//!
//! Revisions and the base only rise, and a holder reads the base while it holds the lock. So tokens
//! rise without any clock. The base is raised to keep tokens above the time in microseconds, which
//! those of Redis and PostgreSQL are. That carries them over a move from another store, and over a
//! restored backup.
//!
//! On Kubernetes, a revision may be too large for that, or no number. From then on, each token
//! comes from a counter beside the base.

use tokio::time::timeout;

use super::attempt::{MAX_ROUNDS, lost_races};
use super::{CoordinatedStore, Service};
use crate::FencingToken;
use crate::clock::unix_micros;
use crate::store::{Lock, StoreError};
use crate::stores::Result;

/// How far a raise goes beyond the present, in microseconds. So there is at most one a second.
const LEAD: i128 = 1_000_000;

const STEP: i128 = FencingToken::STEP as i128;

const MAX_TOKEN: i128 = FencingToken::MAX.get() as i128;

/// No store counts this many writes. Such a revision is a time, and may rise too fast.
const LARGE_REVISION: i64 = 1 << 40;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Base {
    pub(crate) value: i64,
    /// The last token, once there is a counter.
    pub(crate) last: Option<i64>,
}

pub(crate) struct StoredBase {
    pub(crate) base: Base,
    pub(crate) version: String,
}

impl StoredBase {
    pub(crate) fn parse(value: &[u8], last: Option<&str>, version: String) -> Result<StoredBase> {
        let damaged = || {
            StoreError::permanent(
                "the stored base of the fencing tokens is no number; restore or delete it",
            )
        };
        let number = |text: &str| text.trim().parse().map_err(|_| damaged());
        let base = Base {
            value: number(&String::from_utf8_lossy(value))?,
            last: last.map(number).transpose()?,
        };
        Ok(StoredBase { base, version })
    }
}

impl<S: Service> CoordinatedStore<S> {
    /// Returns `None` if the lock isn't held.
    pub(super) async fn mint(&self, lock: &Lock<'_>) -> Result<Option<FencingToken>> {
        let lock = &Lock {
            save: None,
            ..*lock
        };
        let Some(revision) = self
            .registry
            .get(lock)
            .and_then(|record| Some(record.granted()?.revision))
        else {
            return Ok(None);
        };
        let base = self.next_base(revision, lock).await?;
        let Some(node) = self.rewrite(lock, true).await? else {
            return Ok(None);
        };
        let token = base
            .last
            .map(i128::from)
            .or_else(|| Some(sum(base.value, node.revision?)));
        token
            .and_then(|token| FencingToken::new(token.try_into().ok()?))
            .map(Some)
            .ok_or_else(used_up)
    }

    async fn next_base(&self, revision: Option<i64>, lock: &Lock<'_>) -> Result<Base> {
        let mut turn = None;
        // The clock is read once. On a slow store, callers would otherwise outbid each other in
        // every round.
        let now = unix_micros().into();
        for _ in 0..MAX_ROUNDS {
            let stored = self.service.base(lock.timeout).await?;
            let old = stored.as_ref().map(|stored| stored.base);
            let new = next(old, revision, now, S::HAS_COUNTER).ok_or_else(used_up)?;
            if old == Some(new)
                || self
                    .service
                    .set_base(stored.as_ref(), new, lock.timeout)
                    .await?
            {
                return Ok(new);
            }
            if new.last.is_some() && turn.is_none() {
                // The caller whose turn it is may be stalled.
                turn = timeout(lock.timeout, self.counter.lock()).await.ok();
            }
        }
        Err(lost_races())
    }
}

/// The base for the next token. `now` is in microseconds. Returns `None` if no higher token can be
/// made.
fn next(old: Option<Base>, revision: Option<i64>, now: i128, has_counter: bool) -> Option<Base> {
    let Base { value, last } = old.unwrap_or_default();
    let by_revision = revision.map(|revision| sum(value, revision));
    let counted = |after: i128| {
        Some(Base {
            value,
            last: Some((after + STEP).max(now).try_into().ok()?),
        })
    };
    if let Some(last) = last {
        return counted(last.into());
    }
    let raised = by_revision.map(|token| match old {
        Some(_) if token >= now => (value.into(), token),
        _ => (i128::from(value) + now + LEAD - token, now + LEAD),
    });
    match raised {
        Some((value, _)) if !has_counter || revision < Some(LARGE_REVISION) => Some(Base {
            value: value.try_into().ok()?,
            last: None,
        }),
        Some((_, token)) if token <= MAX_TOKEN => counted(token),
        // No token was made from such a revision, and earlier ones were about the time.
        _ => counted((now + LEAD).max(value.into())),
    }
}

fn sum(base: i64, revision: i64) -> i128 {
    i128::from(base) + STEP * i128::from(revision)
}

fn used_up() -> StoreError {
    StoreError::permanent(
        "the store's fencing tokens have passed 2^53, or its revision is too large to make one",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_800_000_000_000_000;
    const NANOSECONDS: i64 = 1_768_821_682_186_527_019;

    #[test]
    fn a_revision_makes_a_token_or_starts_the_counter() {
        let base = |value, last| Some(Base { value, last });
        let first = NOW + 1_000_016;
        for (old, revision, has_counter, expected) in [
            (None, Some(1), true, base(NOW + 999_984, None)),
            (base(NOW, None), Some(1), true, base(NOW, None)),
            (base(5, None), Some(1), false, base(NOW + 999_984, None)),
            (None, Some(NANOSECONDS), false, None),
            (None, Some(NANOSECONDS), true, base(0, Some(first))),
            (None, None, true, base(0, Some(first))),
            (
                base(NOW, None),
                Some(NANOSECONDS),
                true,
                base(NOW, Some(first)),
            ),
            (
                base(NOW, None),
                Some(1 << 48),
                true,
                base(NOW, Some(NOW + (1 << 52) + 16)),
            ),
            (
                base(0, Some(first)),
                Some(1),
                true,
                base(0, Some(first + 16)),
            ),
            (base(0, Some(7)), None, true, base(0, Some(NOW))),
            (base(0, Some(i64::MAX)), None, true, None),
        ] {
            assert_eq!(
                next(old, revision, NOW.into(), has_counter),
                expected,
                "{old:?} at {revision:?}"
            );
        }
    }
}
