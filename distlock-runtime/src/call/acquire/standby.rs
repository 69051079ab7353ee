//! Waits for a lock as a standby: a candidate for leadership, or a replica that is waiting for a
//! job's run to finish.
//!
//! Every idle replica is a standby, possibly for months. A place in the store's queue would cost
//! each replica three writes per second, plus a connection for notifications, so standbys don't
//! join the queue. Instead, a standby checks about once per second whether the lock is still held,
//! and tries to acquire it if it isn't. This needs no cooperation from the holder, so it works even
//! after a crash, and with any version of distlock.

use std::ops::Range;
use std::time::Duration;

use super::acquiring::Acquiring;
use super::claim::{NoLock, Refused};
use crate::admission::Lane;
use crate::base::clock::Time;
use crate::lease::Leased;
use crate::queue::LocalQueue;
use crate::request::Acquisition;
use crate::types::options::Origin;

/// The pause between two reads, in milliseconds. It is short enough for a standby to acquire the
/// lock within one second.
const PAUSE_MILLIS: Range<u64> = 800..900;

/// The delay between the expiry of the holder's lease and a standby's attempt to acquire the lock,
/// in milliseconds. The jitter lets one standby go first, so that the others only have to read.
const EXPIRY_MARGIN_MILLIS: Range<u64> = 1..50;

/// The maximum time that a new candidate waits to let older standbys go first.
const MAX_NEWCOMER_DELAY: Duration = Duration::from_millis(600);

impl Acquiring<'_> {
    /// Polls until the call acquires the lock or the deadline passes.
    pub(super) async fn stand_by(&mut self, queue: &LocalQueue) -> Result<Leased, NoLock> {
        let request = self.request();
        // Use a new token, because the watchdog may still be releasing the first attempt's token.
        self.claim.replace(Acquisition::new(request.clone()));

        // When the holder's lease expires, according to the store's replies so far.
        let mut expiry = Time::now();

        loop {
            // An earlier request may have acquired the lock, and a read would mistake it for
            // another caller's lock. To avoid this, release that request's token.
            if self.claim.token.is_some() {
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

            // `expects_refusal` lets the store refuse the next attempt after a cheap read. For a
            // shared lock, that read might just count the holders, including any whose lease has
            // expired. Once `expiry` has passed, clear the flag so that the store makes a full
            // attempt to acquire the lock.
            let may_miss_expiry = request.settings.mode.is_shared() && Time::now() >= expiry;
            self.claim.expects_refusal = matches!(refused, Refused::Held(_)) && !may_miss_expiry;
        }
    }

    /// Returns how long a candidate waits after the leader's lease expires, to let older standbys
    /// go first.
    ///
    /// A leader that crashes is often restarted before its lease expires, so the newest candidate
    /// may be the process that just crashed. The delay shrinks to zero once the candidate has
    /// waited for twice the `ttl`.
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

/// Returns the pause before the next read.
///
/// `remaining` is the time until the holder's lease expires, or zero if it is unknown. If the lease
/// expires within the usual pause, the next read happens `delay` after the expiry.
fn pause(remaining: Duration, delay: Duration) -> Duration {
    let pause = Duration::from_millis(fastrand::u64(PAUSE_MILLIS));
    if remaining.is_zero() || remaining > pause {
        return pause;
    }

    let jitter = Duration::from_millis(fastrand::u64(EXPIRY_MARGIN_MILLIS));
    remaining + jitter.max(delay)
}
