//! Sends the renewals that are due in batches, and applies the replies.
//!
//! 1. The leases are grouped by how much time they have left, and split into batches. Each batch
//!    runs as one task and makes one call to `Store::renew`.
//! 2. A lease is extended once all of its locks have been extended, and is lost if any of them is
//!    lost. After an error, the renewal is retried until the lease's deadline.
//! 3. A slow request isn't abandoned early, because a retry would be no faster. Its timeout is
//!    therefore all the time that the leases have left. In the meantime, pings distinguish a slow
//!    store from a dead connection: if the store answers a later ping but not the renewal, the
//!    renewal is retried immediately.
//!
//! Stores without shards aren't pinged. For them, the timeout is half of the remaining time
//! instead.
//!
//! Invariant: a record receives exactly one [`Verdict`] for each renewal, even if the store
//! panics or omits a reply. Until the verdict arrives, no other renewal is sent for that lease.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::time::sleep;

use super::Lease;
use super::record::{DueRenewal, Entry};
use super::state::Event;
use super::timing::Verdict;
use super::tokens::Tokens;
use crate::LostReason;
use crate::base::clock::Time;
use crate::base::erased::sort_by_key;
use crate::base::task;
use crate::request::key_only;
use crate::store::{Lock, Renewed, StoreError};
use crate::types::options::COMMAND_TIMEOUT;

/// The maximum number of leases in one request. This is limited because a server doesn't respond to
/// anybody else while it is processing a batch.
const MAX_RENEWALS: usize = 256;

/// The minimum time between the start of a failed ping and the start of the next one.
const PING_PAUSE: Duration = Duration::from_millis(200);

/// One batch of renewals in flight.
pub(super) struct Renewals {
    tokens: Arc<Tokens>,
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
    /// Whether the record has received the verdict for this renewal.
    is_over: AtomicBool,
}

impl Renewals {
    /// Spawns the batches for the leases that were due at `now`.
    ///
    /// A batch has a single timeout, so it only contains leases whose remaining times are within a
    /// factor of two of each other. Otherwise, one short lease would make the others time out
    /// early.
    pub(super) fn send(tokens: &Arc<Tokens>, mut due: Vec<DueRenewal>, now: Time) {
        let magnitude = |renewal: &DueRenewal| renewal.left.as_millis().checked_ilog2();
        sort_by_key(&mut due, magnitude);

        let alike = due.chunk_by(|one, other| magnitude(one) == magnitude(other));
        for batch in alike.flat_map(|alike| alike.chunks(MAX_RENEWALS)) {
            let renewal = |DueRenewal { lease, due, .. }: &DueRenewal| {
                lease.check_horizons(now);
                Renewal {
                    lease: lease.clone(),
                    due: *due,
                    open: AtomicUsize::new(lease.request().keys.len()),
                    is_over: AtomicBool::new(false),
                }
            };

            let renewals = Renewals {
                tokens: tokens.clone(),
                sent: now,
                batch: batch.iter().map(renewal).collect(),
            };
            let left = batch.iter().map(|renewal| renewal.left).min();
            task::spawn(renewals.run(left.unwrap_or_default()));
        }
    }

    /// Sends the batch. `left` is the time that its shortest lease has left.
    async fn run(self, left: Duration) {
        let Some(first) = self.batch.first().map(|renewal| renewal.lease.request()) else {
            return;
        };

        let command_timeout = first.settings.command_timeout;
        // Without pings, a dead connection can only be detected by the timeout, so the timeout has
        // to leave time for another attempt.
        let has_pings = self
            .tokens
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

        let renewing = self.tokens.store.renew(&locks, &answer);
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
            let Err(error) = self.tokens.store.ping(lock).await else {
                // The renewal may need one more round trip than the ping, so wait for as long as
                // the ping took. That time can include connecting and logging in, so cap the wait
                // to leave most of the lease for a retry.
                let end = self.sent.saturating_add(left);
                let round_trip = sent.age().min(timeout).min(end.remaining() / 4);
                return sleep(round_trip.max(earliest.remaining())).await;
            };

            self.tokens.admission.breaker.record_key(key, Some(&error));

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
            self.tokens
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
                self.tokens.lose(lease.acquisition().token_at(key), reason);
            }
            // Report the loss even if an error for another of the lease's locks has already ended
            // the renewal.
            Ok(Renewed::Lost) => lease.lose(reason, key),
            _ if !first => {}
            Ok(Renewed::Extended) => match lease.remaining() {
                // The reply arrived after the deadline, so the lease wasn't extended and is no
                // longer renewed. This check announces the loss.
                Duration::ZERO => _ = lease.check(),
                remaining => {
                    reporter.renewed(now.saturating_since(renewal.due), remaining);
                    reporter.still_held(lease.held_for());
                }
            },
            // The lease of a finished call has ended, but its lock lasts while the result is saved.
            Err(error) if lease.has_ended() => {
                reporter.renewal_failed(&error, lease.kept_for());
            }
            Err(error) => reporter.renewal_failed(&error, lease.remaining()),
        }
    }

    /// Passes a renewal's verdict to its record. Returns `false` if the renewal already has one.
    fn end(&self, renewal: &Renewal, verdict: Verdict, now: Time) -> bool {
        let first = !renewal.is_over.swap(true, Ordering::AcqRel);
        if first {
            let lease = &renewal.lease;
            let token = self.tokens.of(lease);
            token.update(|entry| entry.renewed(lease, verdict, self.sent, now));
        }
        first
    }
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

/// # Signs of a loss that don't come from the lease's own renewal
impl Tokens {
    /// Handles the loss of the lock with this token, either by stopping the call that holds it or by
    /// preventing the next local caller from taking it over.
    pub(super) fn lose(self: &Arc<Self>, token: &str, reason: LostReason) {
        for lease in self.withdraw(token, &|_| ()) {
            lease.lose(reason, lease.acquisition().index_of(token).unwrap_or(0));
        }
    }

    /// Asks the store right away whether the lock with this token still exists, after a sign that the
    /// store has lost data. If that lock is being handed over, it is released instead.
    pub(super) fn verify(self: &Arc<Self>, token: &str) {
        let now = Time::now();
        self.withdraw(token, &|it| {
            it.renewal = it.renewal.map(|it| it.due_at(now));
        });
    }

    /// Withdraws any offer of the lock with this token, applies `change`, and returns the lock's lease.
    fn withdraw(self: &Arc<Self>, token: &str, change: &dyn Fn(&mut Entry)) -> Vec<Lease> {
        let withdraw = |entry: &mut Entry| {
            entry.state.step(Event::Withdraw, Time::now());
            change(entry);
            entry.lease.clone()
        };

        let found = self.scheduled(&|entry| entry.locks.has_token(token));
        found.iter().filter_map(|it| it.update(withdraw)).collect()
    }
}
