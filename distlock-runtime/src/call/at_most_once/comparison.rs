//! Compares a call with an earlier attempt's request, so that `recover` never gives a call the
//! result of a different request.

use super::attempt::MarkedAttempt;
use super::format::StoredMark;
use crate::LockError;
use crate::call::saved::{Difference, SavedCall};
use crate::call::{Purpose, Swap};
use crate::types::error::IN_DOUBT;
use crate::types::options::Options;

impl MarkedAttempt {
    /// Returns `true` if `mark` belongs to this call's request, and `false` if the mark can't be
    /// read. Fails if the mark belongs to a different request.
    pub(super) fn compare_with(&self, mark: &StoredMark) -> Result<bool, LockError> {
        let record = SavedCall::parse(&mark.text);
        let difference = record.and_then(|record| record.difference(self.lease.request()));
        let Ok(Some(Difference {
            reason,
            is_other_function,
        })) = difference
        else {
            return Ok(difference.is_ok());
        };

        self.lease.reporter().other_request_in_doubt(&reason);
        Err(LockError::DifferentRequest {
            key: self.lease.key().to_owned(),
            reason: format!("{IN_DOUBT}{reason}"),
            in_doubt: true,
            is_other_function,
        })
    }

    /// Returns whether this attempt's key may save the result in `record`, which a lower attribute
    /// has replayed. It may, unless a different attempt has left a mark or the mark can't be read.
    pub(crate) async fn accepts_replay(&self, record: &str) -> bool {
        let Ok(text) = self.slot.read().await else {
            return false;
        };
        let Some(mark) = text.and_then(StoredMark::parse) else {
            return true;
        };

        let tokens = SavedCall::parse(record).and_then(|it| it.get::<Vec<String>>("marks"));
        let is_same_attempt = tokens.is_ok_and(|it| it.unwrap_or_default().contains(&mark.token));
        if is_same_attempt {
            self.state().found_earlier(mark);
        }
        is_same_attempt
    }

    /// Puts the key back in doubt after the call's `recover` has found an effect that
    /// `LockManager::recover` missed. Operators can then see the key again, and a call without
    /// `recover` can't repeat the work. Does nothing if `mark.is_checked` is false.
    pub(super) async fn reopen_doubt(&self, mark: &StoredMark) {
        // A checked mark no longer has its attempt's `keep_doubt`. Another function's value says
        // nothing about it, so assume the longest one in that case.
        let difference =
            SavedCall::parse(&mark.text).and_then(|it| it.difference(self.lease.request()));
        let keep = match difference {
            Ok(Some(difference)) if difference.is_other_function => Options::MAX_KEEP,
            _ => self.mark.keep,
        };

        let Some(unchecked) = mark.unchecked(keep) else {
            return;
        };
        self.report(
            "left",
            "the function's `recover` found another request's result that `LockManager::recover` \
             missed; check that the lookup you pass to `LockManager::recover` uses the right ID",
        );

        // The checked mark may have expired during the lookup, but the effect is still there. If this
        // call has lost its lock, a successor may instead have replaced the mark with a result.
        let replace = |old| self.slot.swap(old, &unchecked, Purpose::Start);
        let mut swap = replace(Some(&mark.text)).await;
        if let Ok(Swap::Found(None)) = swap
            && !matches!(self.slot.result().await, Ok(Some(_)))
        {
            swap = replace(None).await;
        }

        // If the write fails, `is_checked` stays set, and the next call runs its own `recover` again.
        if let Err(error) = swap {
            self.lease.reporter().failed(&error);
        }
    }
}
