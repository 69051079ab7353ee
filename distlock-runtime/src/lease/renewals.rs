//! Sends the renewals that are due, in batches, and applies the replies.
//!
//! 1. The leases are grouped by the time that they have left, and split into batches. Each batch is
//!    one task and one `Store::renew`.
//! 2. A lease is extended when all its locks are. It is lost if one of them is. After an
//!    error, the schedule retries it until its deadline.
//! 3. A slow reply isn't given up early, because a retry would be no faster. So the timeout is all
//!    the time that the leases have left. Meanwhile, pings tell a slow store from a dead
//!    connection: if a later ping is answered and the renewal isn't, the renewal is retried
//!    immediately.
//!
//! A store without shards has no pings. Its timeout is half of the time left instead.
//!
//! Invariant: the schedule gets exactly one [`Verdict`] for each renewal, even if the store panics
//! or leaves out a reply. Until then, it sends no other renewal for that lease.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::time::sleep;

use super::Lease;
use super::schedule::MAX_RENEWALS;
use super::shared::Shared;
use super::timing::Verdict;
use crate::LostReason;
use crate::base::clock::Time;
use crate::base::erased::sort_by_key;
use crate::base::task;
use crate::request::key_only;
use crate::store::{Lock, Renewed, StoreError};
use crate::types::options::COMMAND_TIMEOUT;

/// The shortest time from the start of a ping that fails to the start of the next one.
const PING_PAUSE: Duration = Duration::from_millis(200);

/// One batch of renewals in flight.
pub(super) struct Renewals {
    shared: Arc<Shared>,
    /// A time before the request was sent. The extended leases count from it.
    sent: Time,
    batch: Vec<Renewal>,
}

/// The renewal of one lease.
struct Renewal {
    lease: Lease,
    /// When the renewal was due, to report its delay.
    due: Time,
    /// How many of the lease's locks haven't been extended yet.
    open: AtomicUsize,
    /// Whether the schedule has its verdict.
    is_over: AtomicBool,
}

impl Renewals {
    /// Spawns the batches for leases that were due at `now`. A batch has one timeout, so its leases
    /// have about the same time left, within a factor of two. Otherwise a short lease would make
    /// the others time out early.
    pub(super) fn send(shared: &Arc<Shared>, leases: Vec<(Lease, Time)>, now: Time) {
        // A lease may end during the sort, so its time is read only once.
        let with_magnitude = |(lease, due)| {
            (
                time_left(&lease, now).as_millis().checked_ilog2(),
                lease,
                due,
            )
        };
        let mut leases: Vec<_> = leases.into_iter().map(with_magnitude).collect();
        sort_by_key(&mut leases, |(magnitude, ..)| *magnitude);

        for batch in leases
            .chunk_by(|(one, ..), (other, ..)| one == other)
            .flat_map(|alike| alike.chunks(MAX_RENEWALS))
        {
            let renewal = |(_, lease, due): &(_, Lease, Time)| {
                lease.check_horizons(now);
                Renewal {
                    lease: lease.clone(),
                    due: *due,
                    open: AtomicUsize::new(lease.request().keys.len()),
                    is_over: AtomicBool::new(false),
                }
            };

            let batch = batch.iter().map(renewal).collect();
            task::spawn(
                Renewals {
                    shared: shared.clone(),
                    sent: now,
                    batch,
                }
                .run(),
            );
        }
    }

    async fn run(self) {
        let Some(first) = self.batch.first().map(|renewal| renewal.lease.request()) else {
            return;
        };

        let left = self
            .batch
            .iter()
            .map(|renewal| time_left(&renewal.lease, self.sent))
            .min()
            .unwrap_or_default();
        let command_timeout = first.settings.command_timeout;
        // Without pings, only the timeout can end a request whose connection is dead, so it has to
        // leave time for another try.
        let has_pings = self
            .shared
            .store
            .shard(first.keys.first().as_str())
            .is_some();
        let timeout = if has_pings { left } else { left / 2 }.max(command_timeout);

        let mut locks = Vec::with_capacity(self.batch.len());
        // The renewal and the key index of each entry of `locks`.
        let mut origins = Vec::with_capacity(self.batch.len());
        for renewal in &self.batch {
            let ours = renewal.lease.acquisition().locks(timeout);
            origins.extend((0..ours.len()).map(|key| (renewal, key)));
            locks.extend_from_slice(&ours);
        }

        let answer = |index: usize, answer| {
            if let Some((renewal, key)) = origins.get(index) {
                self.answered(renewal, *key, answer, Verdict::Unknown);
            }
        };

        let renewing = self.shared.store.renew(&locks, &answer);
        if !has_pings {
            return renewing.await;
        }

        let ping_timeout = (timeout / 4).min(command_timeout.max(COMMAND_TIMEOUT));
        let overtaken = pin!(async {
            // Go on as long as replies arrive: a store that works through a large batch is not
            // stuck.
            let mut unanswered = usize::MAX;
            while self.unanswered().count() < unanswered {
                unanswered = self.unanswered().count();
                self.until_overtaken(ping_timeout, left).await;
            }
        });

        if let Either::Right(_) = select(renewing, overtaken).await {
            let error = StoreError::unanswered(
                "the store has answered a later request, but not the renewal",
            );
            for renewal in self.unanswered() {
                self.answered(renewal, 0, Err(error.clone()), Verdict::Overtaken);
            }
        }
    }

    /// Returns once a later ping was answered, and the renewal should have been answered, too.
    ///
    /// A ping that times out makes the store replace its connection. The next successful ping then
    /// shows that the renewal was lost with the old connection. If no ping fails, the store may
    /// only be slow to write, so it gets at least half of the time that was `left` when the
    /// renewal was sent.
    async fn until_overtaken(&self, timeout: Duration, left: Duration) {
        let mut earliest = self.sent.saturating_add(left / 2);

        sleep(timeout).await;
        loop {
            // The keys may be on several shards. A random choice gives each shard its pings.
            let keys: Vec<_> = self
                .unanswered()
                .flat_map(|renewal| renewal.lease.request().keys.iter())
                .collect();
            let Some(key) = fastrand::choice(keys) else {
                return pending().await;
            };

            let sent = Time::now();
            let lock = Lock {
                is_of_holder: true,
                ..key_only(key.as_str(), timeout)
            };
            let Err(error) = self.shared.store.ping(lock).await else {
                // The renewal may need one more round trip than the ping. The ping's time can
                // include a login, though, so most of the lease is left for the retry.
                let end = self.sent.saturating_add(left);
                let round_trip = sent.age().min(timeout).min(end.remaining() / 4);
                return sleep(round_trip.max(earliest.remaining())).await;
            };

            self.shared.admission.breaker.record_key(key, Some(&error));

            // After a failed ping, the renewal may be lost, so the store gets no extra time.
            earliest = self.sent;
            sleep(PING_PAUSE.min(timeout / 4).saturating_sub(sent.age())).await;
        }
    }

    fn unanswered(&self) -> impl Iterator<Item = &Renewal> {
        self.batch
            .iter()
            .filter(|renewal| !renewal.is_over.load(Ordering::Acquire))
    }

    /// Applies the reply for one lock. `key` is the lock's index in its lease, and `on_error` is the
    /// verdict if the reply is an error.
    fn answered(
        &self,
        renewal: &Renewal,
        key: usize,
        answer: Result<Renewed, StoreError>,
        on_error: Verdict,
    ) {
        let (answer, reason) = match answer {
            Err(error) if error.is_revoked() => (Ok(Renewed::Lost), LostReason::Revoked),
            answer => (answer, LostReason::Gone),
        };

        if let Some(key) = renewal.lease.request().keys.iter().nth(key) {
            self.shared
                .admission
                .breaker
                .record_key(key, answer.as_ref().err());
        }

        let verdict = match answer {
            Ok(Renewed::Extended) if renewal.open.fetch_sub(1, Ordering::AcqRel) > 1 => return,
            Ok(Renewed::Extended) => Verdict::Extended,
            Ok(Renewed::Lost) => Verdict::Lost,
            Err(_) => on_error,
        };

        let now = Time::now();
        let first = self.end(renewal, verdict, now);
        let lease = &renewal.lease;
        let reporter = lease.reporter();

        match answer {
            // The call may have handed the lock over while this renewal was in flight. Then the
            // loss concerns its successor, which has the same token.
            Ok(Renewed::Lost) if lease.has_ended() && lease.settings().wait.is_some() => {
                self.shared.lose(lease.token(), reason);
            }
            // A loss counts even if another lock of the lease has already ended the renewal with an
            // error.
            Ok(Renewed::Lost) => lease.lose(reason, key),
            _ if !first => {}
            Ok(Renewed::Extended) => match lease.remaining() {
                // The reply came after the deadline, so the lease wasn't extended and has left the
                // schedule. This check announces the loss.
                Duration::ZERO => _ = lease.check(),
                remaining => {
                    reporter.renewed(now.saturating_since(renewal.due), remaining);
                    reporter.still_held(lease.held_for());
                }
            },
            Err(error) => reporter.renewal_failed(&error, lease.remaining()),
        }
    }

    /// Gives the schedule the verdict on a renewal. Returns `false` if it already has one.
    fn end(&self, renewal: &Renewal, verdict: Verdict, now: Time) -> bool {
        let first = !renewal.is_over.swap(true, Ordering::AcqRel);
        if first {
            self.shared.add(|schedule| {
                (
                    schedule.answered(&renewal.lease, verdict, self.sent, now),
                    (),
                )
            });
        }
        first
    }
}

/// Returns the time until a lease in the schedule has to be given up.
fn time_left(lease: &Lease, now: Time) -> Duration {
    lease
        .progress()
        .map(|progress| progress.end().saturating_since(now))
        .unwrap_or_default()
}

impl Drop for Renewals {
    /// Schedules a retry of each renewal that has no verdict: a store may panic, or leave out
    /// replies.
    fn drop(&mut self) {
        for renewal in &self.batch {
            self.end(renewal, Verdict::Unknown, Time::now());
        }
    }
}
