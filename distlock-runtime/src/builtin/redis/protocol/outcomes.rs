//! Interprets the integers that the release and renewal scripts return.

/// The outcome of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Freed {
    Released,
    /// Nothing was released, because we don't hold the lock.
    NotOurs,
    /// Nothing was released, because others wait. Only `FREE_UNWAITED` reports this.
    HasWaiters,
}

impl Freed {
    /// Parses the reply of `FREE_UNWAITED`, or of a compare-and-delete command. Such a command
    /// can't tell a value that waiters have flagged from another holder's.
    pub(crate) fn from_unwaited(reply: i64) -> Freed {
        match reply {
            1 => Freed::Released,
            2 => Freed::HasWaiters,
            _ => Freed::NotOurs,
        }
    }

    /// Parses the reply of `RELEASE` or `FREE`. A caller that has only left the queue gets 2, and
    /// didn't hold the lock.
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
