use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use super::Lease;
use super::schedule::MOST_RENEWALS;
use super::shared::Shared;
use super::timing::Answer;
use crate::clock::Time;
use crate::store::{Lock, Renewed, StoreError};
use crate::{LostReason, task};

/// Renewals on their way. Each lease gets an answer, whatever the store does.
pub(super) struct Renewals {
    shared: Arc<Shared>,
    sent: Time,
    batch: Vec<Renewal>,
}

struct Renewal {
    lease: Lease,
    due: Time,
    /// How many of the lease's locks have had no answer yet.
    open: AtomicUsize,
    is_over: AtomicBool,
}

impl Renewals {
    /// Sends renewals that were due at `now`. Those with the same timeout go together, so that a lock with a short ttl makes nobody else's
    /// give up early.
    pub(super) fn send(shared: &Arc<Shared>, mut leases: Vec<(Lease, Time)>, now: Time) {
        leases.sort_by_key(|(lease, _)| lease.request().terms.command_timeout);
        let timeout = |(lease, _): &(Lease, Time)| lease.request().terms.command_timeout;
        for batch in leases.chunk_by(|a, b| timeout(a) == timeout(b)).flat_map(|alike| alike.chunks(MOST_RENEWALS)) {
            let renewal = |(lease, due): &(Lease, Time)| Renewal {
                lease: lease.clone(),
                due: *due,
                open: AtomicUsize::new(lease.request().keys.len()),
                is_over: AtomicBool::new(false),
            };
            let batch = batch.iter().map(renewal).collect();
            task::spawn(Renewals { shared: shared.clone(), sent: now, batch }.run());
        }
    }

    async fn run(self) {
        let mut locks: Vec<Lock<'_>> = Vec::with_capacity(self.batch.len());
        let mut places: Vec<(&Renewal, usize)> = Vec::with_capacity(self.batch.len());
        for renewal in &self.batch {
            let ours = renewal.lease.acquisition().locks(renewal.lease.request().terms.command_timeout);
            places.extend((0..ours.len()).map(|key| (renewal, key)));
            locks.extend_from_slice(&ours);
        }
        let answer = |index: usize, answer| {
            if let Some((renewal, key)) = places.get(index) {
                self.answered(renewal, *key, answer);
            }
        };
        self.shared.store.renew(&locks, &answer).await;
    }

    /// Takes in the answer for one lock. A lease with several locks is extended when all of them are.
    fn answered(&self, renewal: &Renewal, key: usize, answer: Result<Renewed, StoreError>) {
        let (answer, reason) = match answer {
            Err(error) if error.is_revoked() => (Ok(Renewed::Lost), LostReason::Revoked),
            answer => (answer, LostReason::Gone),
        };
        if let Some(key) = renewal.lease.request().keys.iter().nth(key) {
            self.shared.admission.breaker.record_key(key, answer.as_ref().err());
        }
        let verdict = match answer {
            Ok(Renewed::Extended) if renewal.open.fetch_sub(1, Ordering::AcqRel) > 1 => return,
            Ok(Renewed::Extended) => Answer::Extended,
            Ok(Renewed::Lost) => Answer::Lost,
            Err(_) => Answer::Unknown,
        };
        let now = Time::now();
        let first = self.end(renewal, verdict, now);
        let (lease, subject) = (&renewal.lease, renewal.lease.acquisition().reporter());
        match answer {
            // The call may have handed the lock over while this renewal was in flight.
            Ok(Renewed::Lost) if lease.has_ended() && lease.request().terms.wait.is_some() => {
                self.shared.lose(lease.token(), reason);
            }
            // Another lock of the lease may have had its answer before.
            Ok(Renewed::Lost) => lease.lose(reason, key),
            _ if !first => {}
            Ok(Renewed::Extended) => match lease.remaining() {
                // An extension that comes too late extends nothing. This is what notices the loss then.
                Duration::ZERO => drop(lease.check()),
                remaining => subject.renewed(now.saturating_since(renewal.due), remaining),
            },
            Err(error) => subject.renewal_failed(&error, lease.remaining()),
        }
    }

    /// Puts the lease back into the schedule, unless that was done before.
    fn end(&self, renewal: &Renewal, answer: Answer, now: Time) -> bool {
        let first = !renewal.is_over.swap(true, Ordering::AcqRel);
        if first {
            self.shared.add(|schedule| (schedule.answered(&renewal.lease, answer, self.sent, now), ()));
        }
        first
    }
}

impl Drop for Renewals {
    /// A store may panic, or leave out answers. Then the renewal is tried again.
    fn drop(&mut self) {
        for renewal in &self.batch {
            self.end(renewal, Answer::Unknown, Time::now());
        }
    }
}
