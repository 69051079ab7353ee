//! Derives fencing tokens from the service's revisions.
//!
//! A token is `base + STEP * revision`, where the base is stored on the server and shared by all
//! keys. A holder generates its token in two steps:
//!
//! 1. Read the base. If the token would be lower than the wall-clock time in microseconds, raise
//!    the base with a compare-and-swap.
//! 2. Rewrite the holder's node, and use the revision of that write.
//!
//! The write proves that the lock was still held after the base was read. The next holder therefore
//! reads the same base or a higher one, and receives a higher revision. As a result, tokens
//! increase regardless of the clocks.
//!
//! The clock is used only to keep tokens in the same range as those of Redis and PostgreSQL, so
//! that they keep increasing after a migration from another store or after a backup is restored.
//!
//! On Kubernetes, a revision may be too large for this formula, or may not be a number. Once such a
//! revision has been seen, step 1 increments a counter that is stored next to the base, and the
//! counter's value becomes the token.

use tokio::runtime::Handle;

use super::attempt::{MAX_ROUNDS, lost_races};
use super::held::OnRevoked;
use super::{CoordinatedStore, Service};
use crate::FencingToken;
use crate::base::clock::unix_micros;
use crate::builtin::Result;
use crate::store::{Lock, StoreError};

/// How far ahead of the clock the token is after the base has been raised, in microseconds. This
/// limits writes to the base to about one per second.
const LEAD: i128 = 1_000_000;

const STEP: i128 = FencingToken::STEP as i128;

const MAX_TOKEN: i128 = FencingToken::MAX.get() as i128;

/// Revisions of this size or larger are assumed to be timestamps, because no store performs this
/// many writes. A timestamp can grow too fast to be used in `STEP * revision`.
const LARGE_REVISION: i64 = 1 << 40;

/// The stored state from which tokens are made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Base {
    /// The offset that is added to `STEP * revision`.
    pub(crate) value: i64,
    /// The last token issued by the counter, or `None` while tokens are derived from revisions.
    pub(crate) last: Option<i64>,
}

/// A `Base` that was read from the server, and the version needed to update it by compare-and-swap.
pub(crate) struct StoredBase {
    pub(crate) base: Base,
    pub(crate) version: String,
}

impl StoredBase {
    pub(crate) fn parse(value: &[u8], last: Option<&str>, version: String) -> Result<StoredBase> {
        let damaged = || {
            StoreError::permanent(
                "the stored base value for fencing tokens is not a valid number; restore or \
                 delete that value (see FORMATS.md for its location)",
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
    /// Makes a fencing token for a held lock. Returns `None` if the lock isn't held.
    pub(super) async fn mint(&self, lock: &Lock<'_>) -> Result<Option<FencingToken>> {
        let lock = &Lock {
            save: None,
            ..*lock
        };
        let Some(revision) = self
            .registry
            .get(lock)
            .and_then(|caller| Some(caller.granted()?.revision))
        else {
            return Ok(None);
        };

        let base = self.next_base(revision, lock).await?;
        let Some(node) = self.rewrite(lock, OnRevoked::Write).await? else {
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

    /// Reads the base, and raises it or increments its counter if needed. `revision` is the
    /// revision of the holder's last write.
    async fn next_base(&self, revision: Option<i64>, lock: &Lock<'_>) -> Result<Base> {
        let mut turn = None;
        // Read the clock only once. If each round used a newer time, then on a slow store, even a
        // base that another caller had just raised would always be too low.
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
                // We lost a race for the counter, which must be written for every token. Let this
                // store's callers take turns instead of racing again.
                let (length, runtime) = (lock.timeout / 4, Handle::current());
                turn = Some(self.counter.take(length, &runtime).await);
            }
        }

        Err(lost_races())
    }
}

/// Returns the base for the next token, or `None` on overflow. `now` is in microseconds since 1970.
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

    // Compute the base and the token, raising both if the token would be behind the clock.
    let raised = by_revision.map(|token| match old {
        Some(_) if token >= now => (value.into(), token),
        _ => (i128::from(value) + now + LEAD - token, now + LEAD),
    });
    match raised {
        Some((value, _)) if !has_counter || revision < Some(LARGE_REVISION) => Some(Base {
            value: value.try_into().ok()?,
            last: None,
        }),
        // Start the counter above every token that could have been derived from a revision.
        Some((_, token)) if token <= MAX_TOKEN => counted(token),
        // This revision can't produce a valid token. Earlier tokens were close to the clock, so
        // start the counter ahead of the clock.
        _ => counted((now + LEAD).max(value.into())),
    }
}

/// Returns the token for a base and a revision.
fn sum(base: i64, revision: i64) -> i128 {
    i128::from(base) + STEP * i128::from(revision)
}

fn used_up() -> StoreError {
    StoreError::permanent(
        "failed to issue a fencing token: either the tokens have exceeded the maximum of 2^53, \
         or the store's revision number is too large to derive a token from",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_800_000_000_000_000;
    const NANOSECONDS: i64 = 1_768_821_682_186_527_019;

    #[test]
    fn the_next_token_comes_from_the_revision_or_a_counter() {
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
