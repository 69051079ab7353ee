//! Acquires all of several keys, or none.

use std::time::Duration;

use futures_util::future::join_all;

use super::attempt::OnRefusal;
use super::registry::Record;
use super::{CoordinatedStore, Entry, Service};
use crate::store::{Acquired, Grant, Lock, Refusal, StoreError};
use crate::stores::Result;

/// A reservation lasts for at most this pause, and for the time that the next request may take.
const MAX_RESERVATION: Duration = Duration::from_secs(1);
const REQUEST_TIME: Duration = Duration::from_millis(500);

impl<S: Service> CoordinatedStore<S> {
    pub(super) async fn acquire_all(&self, locks: &[Lock<'_>]) -> Result<Acquired> {
        let acquired = self.acquire_or_undo(locks).await;
        // A reservation needs no release: the background removes it when it expires.
        let needs_release = |record: Record| {
            record.doubt.is_some() || !record.node.is_some_and(|node| node.entry.reserves())
        };
        let is_unsettled = || {
            locks
                .iter()
                .filter_map(|lock| self.registry.get(lock))
                .any(needs_release)
        };
        match acquired {
            Ok(Acquired::Refused(refusal)) => Ok(Acquired::Refused(Refusal {
                unsettled: is_unsettled(),
                ..refusal
            })),
            Err(error) if is_unsettled() => Err(error.after_unanswered()),
            acquired => acquired,
        }
    }

    async fn acquire_or_undo(&self, locks: &[Lock<'_>]) -> Result<Acquired> {
        let decisions = join_all(
            locks
                .iter()
                .map(async |lock| self.attempt(lock, &on_refusal(lock)).await),
        )
        .await;
        let mut granted = Vec::new();
        let mut contended = false;
        let mut others = Vec::new();
        for (index, (lock, decision)) in locks.iter().zip(decisions).enumerate() {
            match decision {
                Ok((Acquired::Granted(grant), _)) => {
                    granted.push(lock);
                    contended |= grant.contended;
                }
                Ok((Acquired::Refused(refusal), _)) => {
                    others.push(Ok(Acquired::Refused(Refusal { index, ..refusal })));
                }
                Ok((done, _)) => others.insert(0, Ok(done)),
                Err(error) => others.push(Err(error.at(index))),
            }
        }
        let answer = match others.into_iter().next() {
            Some(answer) => answer,
            None => match self.granted(locks.first(), contended).await {
                // A node that stayed would hide the error, and keep others out while the call
                // retries.
                Err(error) if !error.is_transient() => Err(error),
                answer => return answer,
            },
        };
        // After a result, nobody releases what is left.
        let undone = if matches!(answer, Ok(Acquired::Done(_))) {
            locks.iter().collect()
        } else {
            granted
        };
        let undo = async |lock: &Lock<'_>| {
            Box::pin(self.release_one(&Lock {
                save: None,
                ..*lock
            }))
            .await
        };
        let undone = join_all(undone.into_iter().map(undo)).await;
        match (answer, undone.into_iter().find_map(Result::err)) {
            (Ok(Acquired::Done(_)), Some(error)) => Err(error),
            (answer, _) => answer,
        }
    }

    /// The counter of the fencing tokens is the same for all keys, so one key's token serves them
    /// all.
    pub(super) async fn granted(
        &self,
        lock: Option<&Lock<'_>>,
        contended: bool,
    ) -> Result<Acquired> {
        let mut grant = Grant {
            fencing_token: None,
            contended,
        };
        if let Some(lock) = lock.filter(|lock| lock.fenced) {
            let gone = || StoreError::transient("the lock ended before it had a fencing token");
            grant.fencing_token = Some(Box::pin(self.mint(lock)).await?.ok_or_else(gone)?);
        }
        Ok(Acquired::Granted(grant))
    }
}

fn on_refusal(lock: &Lock<'_>) -> OnRefusal {
    match lock.next_try {
        Some(pause) if !pause.is_zero() => {
            let ttl = pause.min(MAX_RESERVATION) + REQUEST_TIME;
            OnRefusal::Reserve(Entry::waiting(lock, ttl, ttl))
        }
        _ => OnRefusal::Leave,
    }
}
