//! Sends the renewals that are due in batches, and applies the replies.
//!
//! 1. The leases are grouped by how much time they have left, and split into batches. Each batch
//!    runs as one task and makes one call to `Store::renew`.
//! 2. A lease is extended once all of its locks have been extended, and is lost if any of them is
//!    lost. After an error, the schedule retries the renewal until the lease's deadline.
//! 3. A slow request isn't abandoned early, because a retry would be no faster. Its timeout is
//!    therefore all the time that the leases have left. In the meantime, pings distinguish a slow
//!    store from a dead connection: if the store answers a later ping but not the renewal, the
//!    renewal is retried immediately.
//!
//! Stores without shards aren't pinged. For them, the timeout is half of the remaining time
//! instead.
//!
//! Invariant: the schedule receives exactly one [`Verdict`] for each renewal, even if the store
//! panics or omits a reply. Until the verdict arrives, no other renewal is sent for that lease.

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

/// The minimum time between the start of a failed ping and the start of the next one.
const PING_PAUSE: Duration = Duration::from_millis(200);

/// One batch of renewals in flight.
pub(super) struct Renewals {
    shared: Arc<Shared>,
    /// A timestamp taken before the request was sent. The leases' new deadlines are calculated from
    /// it.
    sent: Time,
    batch: Vec<Renewal>,
}

/// The renewal of one lease.
struct Renewal {
    lease: Lease,
    /// When the renewal was due. This is used to report its delay.
    due: Time,
    /// How many of the lease's locks haven't been extended yet.
    open: AtomicUsize,
    /// Whether the schedule has received the verdict for this renewal.
    is_over: AtomicBool,
}

impl Renewals {
    /// Spawns the batches for the leases that were due at `now`.
    ///
    /// A batch has a single timeout, so it only contains leases whose remaining times are within a
    /// factor of two of each other. Otherwise, one short lease would make the others time out
    /// early.
    pub(super) fn send(shared: &Arc<Shared>, leases: Vec<(Lease, Time)>, now: Time) {
        // A lease may end during the sort, so read its remaining time only once.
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
        // Without pings, a dead connection can only be detected by the timeout, so the timeout has
        // to leave time for another attempt.
        let has_pings = self
            .shared
            .store
            .capabilities(first.keys.first().as_str())
            .shard
            .is_some();
        let timeout = if has_pings { left } else { left / 2 }.max(command_timeout);

        let mut locks = Vec::with_capacity(self.batch.len());
        // For each entry in `locks`, the renewal that it belongs to and the index of its key.
        let mut origins = Vec::with_capacity(self.batch.len());
        for renewal in &self.batch {
            let ours = renewal.lease.acquisition().locks(timeout);
            origins.extend((0..ours.len()).map(|key| (renewal, key)));

            let has_attempt = renewal.lease.has_marks();
            locks.extend(ours.iter().map(|&lock| Lock {
                has_attempt,
                ..lock
            }));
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
            // Keep waiting as long as replies are arriving, because a store that is working through
            // a large batch isn't stuck.
            let mut unanswered = usize::MAX;
            while self.unanswered().count() < unanswered {
                unanswered = self.unanswered().count();
                self.until_overtaken(ping_timeout, left).await;
            }
        });

        if let Either::Right(_) = select(renewing, overtaken).await {
            let error = StoreError::unanswered(
                "the store didn't respond to the renewal, although it responded to a later request",
            );
            for renewal in self.unanswered() {
                self.answered(renewal, 0, Err(error.clone()), Verdict::Overtaken);
            }
        }
    }

    /// Pings the store, and returns once the renewal appears to have been lost: the store has
    /// answered a later ping, and has had enough time to answer the renewal too.
    ///
    /// When a ping times out, the store's client replaces its connection. Once a later ping
    /// succeeds, we assume that the renewal was lost along with the old connection.
    ///
    /// `left` is the lease time that remained when the renewal was sent. If no ping fails, the
    /// store might just be slow to write, so the renewal is given at least half of `left`.
    async fn until_overtaken(&self, timeout: Duration, left: Duration) {
        let mut earliest = self.sent.saturating_add(left / 2);

        sleep(timeout).await;
        loop {
            // The keys may be on several shards. Choosing one at random spreads the pings across
            // all of them.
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
                // The renewal may need one more round trip than the ping, so wait for as long as
                // the ping took. That time can include connecting and logging in, so cap the wait
                // to leave most of the lease for a retry.
                let end = self.sent.saturating_add(left);
                let round_trip = sent.age().min(timeout).min(end.remaining() / 4);
                return sleep(round_trip.max(earliest.remaining())).await;
            };

            self.shared.admission.breaker.record_key(key, Some(&error));

            // The ping failed, so the renewal might have been lost too. Remove the minimum wait of
            // `left / 2`, so that the renewal is retried soon after a ping succeeds.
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
            // The call may have handed the lock over while this renewal was in flight. In that
            // case, the loss applies to the new holder, which uses the same token.
            Ok(Renewed::Lost) if lease.has_ended() && lease.settings().wait.is_some() => {
                self.shared.lose(lease.acquisition().token_at(key), reason);
            }
            // Report the loss even if an error for another of the lease's locks has already ended
            // the renewal.
            Ok(Renewed::Lost) => lease.lose(reason, key),
            _ if !first => {}
            Ok(Renewed::Extended) => match lease.remaining() {
                // The reply arrived after the deadline, so the lease wasn't extended and has been
                // removed from the schedule. This check announces the loss.
                Duration::ZERO => _ = lease.check(),
                remaining => {
                    reporter.renewed(now.saturating_since(renewal.due), remaining);
                    reporter.still_held(lease.held_for());
                }
            },
            // The lease of a finished call has ended, but its lock lasts while the result is saved.
            Err(error) if lease.has_ended() => {
                reporter.renewal_failed(&error, time_left(lease, now));
            }
            Err(error) => reporter.renewal_failed(&error, lease.remaining()),
        }
    }

    /// Passes a renewal's verdict to the schedule. Returns `false` if the renewal already has one.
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
    /// Schedules a retry for each renewal that has no verdict, in case the store panicked or
    /// omitted some replies.
    fn drop(&mut self) {
        for renewal in &self.batch {
            self.end(renewal, Verdict::Unknown, Time::now());
        }
    }
}
