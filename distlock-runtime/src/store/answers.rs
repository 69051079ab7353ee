//! The replies of a store.

use std::time::Duration;

use super::StoreError;
use super::holder_kind::HolderKind;
use crate::FencingToken;

/// The result of an attempt to acquire locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Acquired {
    /// All locks are ours.
    Granted(Grant),
    /// Somebody else holds one of them, and none is ours.
    Refused(Refusal),
    /// The work was done before, and this is its saved result. No lock is ours.
    Done(String),
}

/// A lock that was acquired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token, if the lock is [`fenced`](super::Lock::fenced). Make it with
    /// [`FencingToken::new`] from a counter that you keep after the lock has ended. Each grant adds
    /// at least [`FencingToken::STEP`], also if a caller repeats its `acquire` with the same token.
    pub fencing_token: Option<FencingToken>,
    /// Whether callers of other processes may wait in the store's queue. Then this process soon
    /// returns the lock to the store. Otherwise, it passes the lock on to more of its own callers
    /// first. Only [`Store::wait`](super::Store::wait) needs this: a store without a queue answers
    /// `false`.
    pub contended: bool,
}

/// The holder in a refusal for which the store hasn't looked up the name.
const ANOTHER_CALLER: &str = "another caller";

/// The reply for a lock that somebody else holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The index of the lock in the request.
    pub index: usize,
    /// The name of the holder.
    pub holder: String,
    /// How long the holder's lease lasts without a renewal.
    pub remaining: Duration,
    /// Whether a part of the attempt may still be stored or in flight, so that it has to be
    /// released.
    pub unsettled: bool,
}

impl Refusal {
    /// Creates a refusal that names the holder, for an attempt that has left nothing behind.
    pub fn by(holder: impl Into<String>, remaining: Duration) -> Refusal {
        Refusal {
            index: 0,
            holder: holder.into(),
            remaining,
            unsettled: false,
        }
    }

    /// Creates a refusal for a caller that doesn't need the holder's name.
    pub(crate) fn by_another_caller(remaining: Duration) -> Refusal {
        Refusal::by(ANOTHER_CALLER, remaining)
    }

    /// Returns whether the store has named the holder.
    pub(crate) fn has_name(&self) -> bool {
        self.holder != ANOTHER_CALLER
    }

    /// Returns `holder` without the note of a revocation, for programs that compare it with a name.
    pub(crate) fn plain_holder(&self) -> String {
        let name = self.holder.strip_suffix(HolderKind::Revoked.suffix());
        name.unwrap_or(&self.holder).to_owned()
    }

    /// Records whether an operator has revoked the holder's lock.
    pub(crate) fn revoked_if(mut self, is_revoked: bool) -> Refusal {
        if is_revoked {
            self.holder.push_str(HolderKind::Revoked.suffix());
        }
        self
    }

    /// Creates a refusal that names one of several holders, and counts the others.
    pub(crate) fn by_several(holder: &str, others: usize, remaining: Duration) -> Refusal {
        match others {
            0 => Refusal::by(holder, remaining),
            1 => Refusal::by(format!("{holder} and 1 other"), remaining),
            _ => Refusal::by(format!("{holder} and {others} others"), remaining),
        }
    }
}

/// An event while a caller waits for a lock.
#[derive(Clone, Copy, Debug)]
pub enum WaitEvent<'a> {
    /// The store asks for the lock now. If the answer is a grant, the lease counts from here.
    Asking,
    /// Somebody else holds the lock.
    Refused(&'a Refusal),
    /// The store couldn't ask, and will try again.
    Failed(&'a StoreError),
}

/// The result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewed {
    /// The lease started again.
    Extended,
    /// The lock isn't ours any more.
    Lost,
}

/// The result of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Released {
    /// Whether the lock was ours until now.
    pub held: bool,
    /// Whether no earlier request can set the lock again. Otherwise, a request may still be in
    /// flight, and distlock releases the lock again after a while. A store that can't tell says the
    /// same as for [`held`](Self::held).
    pub settled: bool,
}
