//! The wait of a standby: a candidate for leadership, or a replica that waits out a job's run.
//!
//! Every idle replica is a standby, perhaps for months. A place in the store's queue would cost each of
//! them three writes a second, and a connection for notifications. So a standby stays out of the queue.
//! It reads about once a second whether the lock is still held, and asks for the lock when it isn't.
//! That needs nothing of the holder, so it also works after a crash, and with any version of distlock.

use std::ops::Range;
use std::time::Duration;

use super::acquiring::Acquiring;
use super::claim::{NoLock, Refused};
use crate::admission::Lane;
use crate::base::clock::Time;
use crate::lease::Lease;
use crate::queue::LocalQueue;
use crate::request::Acquisition;
use crate::types::options::Origin;

/// The pause between two reads, in milliseconds. It leaves time to take over within a second.
const PAUSE_MILLIS: Range<u64> = 800..900;

/// How long after the end of the holder's lease a standby asks, in milliseconds. The jitter lets one
/// standby come first, so that the others only read.
const EXPIRY_MARGIN_MILLIS: Range<u64> = 1..50;

/// The longest time for which a new candidate lets older standbys go first.
const MAX_NEWCOMER_DELAY: Duration = Duration::from_millis(600);

impl Acquiring<'_> {
    /// Polls until the lock is granted, or the deadline has passed.
    pub(super) async fn stand_by(&mut self, queue: &LocalQueue) -> Result<Lease, NoLock> {
        let request = self.request();
        // Use a new token: the watchdog may still be releasing the token of the first attempt.
        self.claim.replace(Acquisition::new(request.clone()));

        // When the holder's lease ends, as far as the store has told.
        let mut expiry = Time::now();

        loop {
            // An earlier request may have set the lock, and a read would take that for another
            // caller's. So its token is released.
            if self.claim.is_unsettled {
                self.claim.replace(Acquisition::new(request.clone()));
            }

            self.call.lane = Lane::Waiter;
            let refused = match self.try_acquire(self.deadline, None).await? {
                Some(Ok(lease)) => return Ok(lease),
                Some(Err(refused)) => refused,
                None => self.last_refusal(queue),
            };

            self.share(&refused);
            if refused.is_permanent() {
                return Err(self.give_up(refused));
            }
            refused.report(self.acquisition);

            if let Some(remaining) = refused.remaining().filter(|time| !time.is_zero()) {
                expiry = Time::after(remaining);
            }
            let pause = pause(expiry.remaining(), self.newcomer_delay());
            let next_read = Time::after(pause).min(self.deadline);
            self.wait_with_heartbeat(next_read, std::future::pending::<()>())
                .await?;
            if Time::now() >= self.deadline {
                return Err(self.give_up(refused));
            }

            // A read of a shared lock may only count its holders, and so miss that one has expired.
            let may_miss_expiry = request.settings.mode.is_shared() && Time::now() >= expiry;
            self.claim.expects_refusal = matches!(refused, Refused::Held(_)) && !may_miss_expiry;
        }
    }

    /// Returns how long a candidate lets older standbys go first after the leader's lease has expired.
    ///
    /// A leader that crashes is often restarted before its lease expires, which makes it the newest
    /// candidate. The delay shrinks to zero within two leases.
    fn newcomer_delay(&self) -> Duration {
        let settings = &self.request().settings;
        if settings.origin != Origin::Leader {
            return Duration::ZERO;
        }

        let seniority = self.started.age().div_duration_f64(2 * settings.ttl);
        let longest = MAX_NEWCOMER_DELAY.min(settings.ttl / 2);
        longest.mul_f64(1.0 - seniority.min(1.0))
    }
}

/// Returns the pause before the next read. `remaining` is the rest of the holder's lease, or zero if
/// that is unknown. If the lease ends within the usual pause, the read follows `delay` after its end.
fn pause(remaining: Duration, delay: Duration) -> Duration {
    let pause = Duration::from_millis(fastrand::u64(PAUSE_MILLIS));
    if remaining.is_zero() || remaining > pause {
        return pause;
    }

    let jitter = Duration::from_millis(fastrand::u64(EXPIRY_MARGIN_MILLIS));
    remaining + jitter.max(delay)
}
