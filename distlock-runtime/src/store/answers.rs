//! The responses that a store returns.

use std::time::Duration;

use super::StoreError;
use super::holder_kind::HolderKind;
use crate::FencingToken;

/// The result of an attempt to acquire locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Acquired {
    /// All the locks were acquired.
    Granted(Grant),
    /// Another caller holds one of the locks, so none of them were acquired.
    Refused(Refusal),
    /// The work has already been done, and this is its saved result. No locks were acquired.
    Done(String),
}

/// The details of a successful acquisition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token, if the lock is [`fenced`](super::Lock::fenced).
    ///
    /// Create the token with [`FencingToken::new`], from a counter that persists after the lock is
    /// released or expires. Each successful `acquire` must increase the counter by at least
    /// [`FencingToken::STEP`], even if it is a retry with the same lock token.
    pub fencing_token: Option<FencingToken>,
    /// Whether callers from other processes may be waiting for the lock.
    ///
    /// If this is `true`, the process releases the lock soon, so that those callers can acquire it.
    /// Otherwise, the process keeps handing the lock over to its own callers for longer.
    ///
    /// This field only matters for [`Store::wait`](super::Store::wait). If your `wait` can't tell
    /// whether other callers are waiting, set the field to `true`. A store that doesn't implement
    /// `wait` can leave the field `false`.
    pub contended: bool,
}

/// The placeholder for a holder whose name the store hasn't looked up.
const ANOTHER_CALLER: &str = "another caller";

/// A store's response when another caller holds a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The index of the lock in the request.
    pub index: usize,
    /// The name of the holder.
    pub holder: String,
    /// Why the lock is busy.
    pub kind: HolderKind,
    /// The time until the holder's lease expires, unless it is renewed.
    pub remaining: Duration,
    /// Whether the refused attempt might have left a lock in the store, or still have a request in
    /// flight. If so, distlock has to release the locks to clean up.
    pub unsettled: bool,
}

impl Refusal {
    /// Creates a refusal that names an ordinary holder, for an attempt that left nothing behind in
    /// the store.
    pub fn by(holder: impl Into<String>, remaining: Duration) -> Refusal {
        Refusal {
            index: 0,
            holder: holder.into(),
            kind: HolderKind::Lease,
            remaining,
            unsettled: false,
        }
    }

    /// Creates a refusal for a caller that doesn't need the holder's name.
    pub(crate) fn by_another_caller(remaining: Duration) -> Refusal {
        Refusal::by(ANOTHER_CALLER, remaining)
    }

    /// Creates a refusal for a lock that is free, but reserved for `waiter`.
    pub(crate) fn by_waiter(waiter: &str, remaining: Duration) -> Refusal {
        Refusal {
            kind: HolderKind::Waiter,
            ..Refusal::by(waiter, remaining)
        }
    }

    /// Creates a refusal from the text that a server-side script returns: the holder's name,
    /// followed by the suffix of its kind.
    pub(crate) fn from_server(text: &str, remaining: Duration) -> Refusal {
        let (holder, kind) = HolderKind::split(text);
        Refusal {
            kind,
            ..Refusal::by(holder, remaining)
        }
    }

    /// Returns `false` if the store hasn't looked up who holds the lock.
    pub(crate) fn has_name(&self) -> bool {
        self.holder != ANOTHER_CALLER || self.kind != HolderKind::Lease
    }

    /// Returns the holder's name followed by the reason, for a log or a message.
    pub(crate) fn description(&self) -> String {
        format!("{}{}", self.holder, self.kind.suffix())
    }

    /// Returns the holder that errors and events report. A revoked holder has no suffix there,
    /// because programs compare it with an owner's name.
    pub(crate) fn plain_holder(&self) -> String {
        match self.kind {
            HolderKind::Revoked => self.holder.clone(),
            _ => self.description(),
        }
    }

    /// Records whether an operator has revoked the holder's lock.
    pub(crate) fn revoked_if(mut self, is_revoked: bool) -> Refusal {
        if is_revoked {
            self.kind = HolderKind::Revoked;
        }
        self
    }

    /// Creates a refusal that names one holder and says how many other holders there are.
    pub(crate) fn by_several(holder: &str, others: usize, remaining: Duration) -> Refusal {
        match others {
            0 => Refusal::by(holder, remaining),
            1 => Refusal::by(format!("{holder} and 1 other"), remaining),
            _ => Refusal::by(format!("{holder} and {others} others"), remaining),
        }
    }
}

/// An event that a store reports while a caller is waiting for a lock.
#[derive(Clone, Copy, Debug)]
pub enum WaitEvent<'a> {
    /// The store is about to request the lock. If the request is granted, the lease is measured
    /// from this moment.
    Asking,
    /// Another caller holds the lock.
    Refused(&'a Refusal),
    /// The request failed, and the store will retry.
    Failed(&'a StoreError),
}

/// The result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewed {
    /// The lease was restarted.
    Extended,
    /// The caller no longer holds the lock.
    Lost,
}

/// The result of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Released {
    /// Whether the caller still held the lock when it was released.
    pub held: bool,
    /// Whether the release is final, meaning that no delayed request can set the lock again.
    ///
    /// If this is `false`, a request may still be in flight, so distlock repeats the release after
    /// a delay. If your store can't tell, use the same value as for [`held`](Self::held).
    pub settled: bool,
}
