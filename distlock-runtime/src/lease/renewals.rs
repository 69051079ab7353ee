use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::{Either, join, join_all, select};
use tokio::time::sleep;

use super::schedule::MAX_RENEWALS;
use super::shared::Shared;
use super::timing::Verdict;
use super::{Lease, Mark};
use crate::clock::Time;
use crate::options::COMMAND_TIMEOUT;
use crate::request::key_only;
use crate::store::{Lock, Renewed, StoreError};
use crate::{LostReason, task};

/// The pause after a ping that has failed.
const PING_PAUSE: Duration = Duration::from_millis(200);

/// Renewals on their way. Each lease gets an answer, whatever the store does.
pub(super) struct Renewals {
    shared: Arc<Shared>,
    sent: Time,
    batch: Vec<Renewal>,
}

struct Renewal {
    lease: Lease,
    due: Time,
    marks: Vec<Arc<dyn Mark>>,
    /// How many of the lease's locks and marks have had no answer yet.
    open: AtomicUsize,
    is_over: AtomicBool,
}

impl Renewals {
    /// Sends renewals that were due at `now`. Leases with about the same time left go together, so
    /// that a short one makes no other give up early.
    pub(super) fn send(shared: &Arc<Shared>, mut leases: Vec<(Lease, Time)>, now: Time) {
        let magnitude =
            |(lease, _): &(Lease, Time)| time_left(lease, now).as_millis().checked_ilog2();
        leases.sort_by_cached_key(magnitude);
        for batch in leases
            .chunk_by(|a, b| magnitude(a) == magnitude(b))
            .flat_map(|alike| alike.chunks(MAX_RENEWALS))
        {
            let renewal = |(lease, due): &(Lease, Time)| {
                let marks = lease.marks();
                let open = AtomicUsize::new(lease.request().keys.len() + marks.len());
                Renewal {
                    lease: lease.clone(),
                    due: *due,
                    marks,
                    open,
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
        let mut origins = Vec::with_capacity(self.batch.len());
        for renewal in &self.batch {
            let ours = renewal.lease.acquisition().locks(timeout);
            origins.extend((0..ours.len()).map(|key| (renewal, key)));
            locks.extend_from_slice(&ours);
        }
        let answer = |index: usize, answer| {
            if let Some((renewal, key)) = origins.get(index) {
                self.answered(renewal, *key, answer);
            }
        };
        let renewing = pin!(async {
            join(
                self.shared.store.renew(&locks, &answer),
                self.refresh_marks(timeout),
            )
            .await;
        });
        if !has_pings {
            return renewing.await;
        }
        let ping_timeout = (timeout / 4).min(command_timeout.max(COMMAND_TIMEOUT));
        let overtaken = pin!(async {
            // A store that works through a large batch is still answering.
            let mut unanswered = usize::MAX;
            while self.unanswered().count() < unanswered {
                unanswered = self.unanswered().count();
                self.until_overtaken(ping_timeout, left / 2).await;
            }
        });
        if let Either::Right(_) = select(renewing, overtaken).await {
            let error = StoreError::unanswered(
                "the store has answered a later request, but not the renewal",
            );
            for renewal in self.unanswered() {
                self.answered(renewal, 0, Err(error.clone()));
            }
        }
    }

    async fn refresh_marks(&self, timeout: Duration) {
        let mut refreshes = Vec::new();
        for renewal in &self.batch {
            for mark in &renewal.marks {
                refreshes
                    .push(async move { self.answered(renewal, 0, mark.refresh(timeout).await) });
            }
        }
        join_all(refreshes).await;
    }

    /// Tells a dead connection from a slow store. A ping that times out makes the store replace its
    /// connection, and the next one that is answered shows that the renewal is lost. If no ping
    /// fails, the store may be slow only to write, and has until `half_time`.
    async fn until_overtaken(&self, timeout: Duration, half_time: Duration) {
        let mut earliest = self.sent.saturating_add(half_time);
        sleep(timeout).await;
        loop {
            // The keys may be on several shards, and each needs its pings.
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
                // The renewal may need one more round trip than the ping.
                let round_trip = sent.age().min(timeout);
                return sleep(round_trip.max(earliest.remaining())).await;
            };
            self.shared.admission.breaker.record_key(key, Some(&error));
            earliest = self.sent;
            sleep(PING_PAUSE.min(timeout / 4)).await;
        }
    }

    fn unanswered(&self) -> impl Iterator<Item = &Renewal> {
        self.batch
            .iter()
            .filter(|renewal| !renewal.is_over.load(Ordering::Acquire))
    }

    /// Takes in the answer for one lock. A lease with several locks is extended when all of them
    /// are.
    fn answered(&self, renewal: &Renewal, key: usize, answer: Result<Renewed, StoreError>) {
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
            Err(_) => Verdict::Unknown,
        };
        let now = Time::now();
        let first = self.end(renewal, verdict, now);
        let lease = &renewal.lease;
        let reporter = lease.reporter();
        match answer {
            // The call may have handed the lock over while this renewal was in flight.
            Ok(Renewed::Lost) if lease.has_ended() && lease.settings().wait.is_some() => {
                self.shared.lose(lease.token(), reason);
            }
            // Another lock of the lease may have had its answer before.
            Ok(Renewed::Lost) => lease.lose(reason, key),
            _ if !first => {}
            Ok(Renewed::Extended) => match lease.remaining() {
                // An extension that comes too late extends nothing. This is what notices the loss
                // then.
                Duration::ZERO => _ = lease.check(),
                remaining => reporter.renewed(now.saturating_since(renewal.due), remaining),
            },
            Err(error) => reporter.renewal_failed(&error, lease.remaining()),
        }
    }

    /// Puts the lease back into the schedule, unless that was done before.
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

fn time_left(lease: &Lease, now: Time) -> Duration {
    lease
        .progress()
        .map(|progress| progress.end().saturating_since(now))
        .unwrap_or_default()
}

impl Drop for Renewals {
    /// A store may panic, or leave out answers. Then the renewal is tried again.
    fn drop(&mut self) {
        for renewal in &self.batch {
            self.end(renewal, Verdict::Unknown, Time::now());
        }
    }
}
