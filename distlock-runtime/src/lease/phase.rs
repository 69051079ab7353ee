//! The state of a lease, packed into one atomic integer.

use crate::LostReason;
use crate::base::clock::Time;
use crate::base::sync::atomic::{AtomicU64, Ordering};

/// The state of a lease.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Phase {
    /// The lock is held until this time, unless the lease is extended.
    Until(Time),
    Lost(LostReason),
    /// The call has ended the lease in order to release the lock or hand it over.
    Ended,
}

/// An atomic [`Phase`], which allows a lease to be checked, extended or ended in a single
/// compare-and-swap.
///
/// The value is either a deadline in nanoseconds or one of the codes below. The clock starts when
/// the machine boots, so a real deadline is never small enough to be mistaken for a code.
pub(super) struct AtomicPhase(AtomicU64);

const GONE: u64 = 1;
const EXPIRED: u64 = 2;
const HELD_TOO_LONG: u64 = 3;
const SHUTDOWN: u64 = 4;
const REVOKED: u64 = 5;
const FORKED: u64 = 6;
const ENDED: u64 = 7;

impl AtomicPhase {
    pub(super) fn new(phase: Phase) -> AtomicPhase {
        AtomicPhase(AtomicU64::new(phase.encode()))
    }

    /// Sets the first phase of a lease that no other thread can see yet.
    pub(super) fn start(&self, phase: Phase) {
        self.0.store(phase.encode(), Ordering::Release);
    }

    pub(super) fn phase(&self) -> Phase {
        Phase::decode(self.0.load(Ordering::Acquire))
    }

    /// Sets the phase to `next` if the current phase passes `test`. Returns the previous phase,
    /// wrapped in `Err` if it wasn't changed.
    pub(super) fn change_if(
        &self,
        test: impl Fn(Phase) -> bool,
        next: Phase,
    ) -> Result<Phase, Phase> {
        let change = |number| test(Phase::decode(number)).then_some(next.encode());
        let changed = self
            .0
            .try_update(Ordering::AcqRel, Ordering::Acquire, change);
        changed.map(Phase::decode).map_err(Phase::decode)
    }
}

impl Phase {
    fn encode(self) -> u64 {
        match self {
            Phase::Until(deadline) => deadline.as_nanos().max(ENDED + 1),
            Phase::Ended | Phase::Lost(LostReason::Released) => ENDED,
            Phase::Lost(LostReason::Gone) => GONE,
            Phase::Lost(LostReason::Expired) => EXPIRED,
            Phase::Lost(LostReason::HeldTooLong) => HELD_TOO_LONG,
            Phase::Lost(LostReason::Shutdown) => SHUTDOWN,
            Phase::Lost(LostReason::Revoked) => REVOKED,
            Phase::Lost(LostReason::Forked) => FORKED,
        }
    }

    fn decode(number: u64) -> Phase {
        match number {
            GONE => Phase::Lost(LostReason::Gone),
            EXPIRED => Phase::Lost(LostReason::Expired),
            HELD_TOO_LONG => Phase::Lost(LostReason::HeldTooLong),
            SHUTDOWN => Phase::Lost(LostReason::Shutdown),
            REVOKED => Phase::Lost(LostReason::Revoked),
            FORKED => Phase::Lost(LostReason::Forked),
            ENDED => Phase::Ended,
            deadline => Phase::Until(Time::from_nanos(deadline)),
        }
    }
}
