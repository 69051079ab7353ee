//! Interprets the integers that the release and renewal scripts return.

/// The outcome of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Freed {
    Released,
    /// Nothing was released, because we don't hold the lock.
    NotOurs,
    /// Nothing was released, because the lock has waiters. Only `FREE_UNWAITED` reports this.
    HasWaiters,
}

impl Freed {
    /// Parses the reply of `FREE_UNWAITED` or of a native compare-and-delete command. The native
    /// commands never report `HasWaiters`: waiters append `+` to the lock's value, so the
    /// comparison fails as if another caller held the lock.
    pub(crate) fn from_unwaited(reply: i64) -> Freed {
        match reply {
            1 => Freed::Released,
            2 => Freed::HasWaiters,
            _ => Freed::NotOurs,
        }
    }

    /// Parses the reply of `RELEASE` or `FREE`. A reply of 2 means that the caller only left the
    /// queue and didn't hold the lock, so it becomes `NotOurs`.
    pub(crate) fn from_release(reply: i64) -> Freed {
        if reply == 1 {
            Freed::Released
        } else {
            Freed::NotOurs
        }
    }
}

/// The outcome of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RenewReply {
    Extended,
    /// The result is saved, although the lock is no longer ours.
    OnlySaved,
    Lost,
    Revoked,
}

impl RenewReply {
    /// Parses the reply of a renewal script for one lock.
    pub(crate) fn parse(reply: i64) -> RenewReply {
        match reply {
            1 => RenewReply::Extended,
            2.. => RenewReply::OnlySaved,
            0 => RenewReply::Lost,
            _ => RenewReply::Revoked,
        }
    }
}
