//! Acquires all keys of a call, or none.
//!
//! The attempts for all keys run concurrently. Unless all are granted, the granted keys are
//! released again. A saved result takes precedence over refusals and errors. Among those, the first
//! key's is returned.

use std::time::Duration;

use super::attempt::OnRefusal;
use super::registry::CallerState;
use super::{CoordinatedStore, Entry, Service};
use crate::base::erased::{boxed, join_all};
use crate::builtin::Result;
use crate::store::{Acquired, Grant, Lock, Refusal, StoreError};

/// The time that a reservation adds to the pause, for the next request to arrive.
const REQUEST_TIME: Duration = Duration::from_millis(500);

impl<S: Service> CoordinatedStore<S> {
    /// Implements `Store::acquire`. A refusal or error also tells whether a node may be left, which
    /// the caller then has to release.
    pub(super) async fn acquire_all(&self, locks: &[Lock<'_>]) -> Result<Acquired> {
        let mut acquired = self.acquire_or_undo(locks).await;

        // The connection may have died while it was idle. A node that the first request has left
        // has our token, so the second one recognizes it.
        if acquired.as_ref().is_err_and(StoreError::is_interrupted) {
            let again = |&lock| Lock {
                asked_before: true,
                ..lock
            };
            let again: Vec<_> = locks.iter().map(again).collect();
            acquired = boxed(self.acquire_or_undo(&again)).await;
        }

        // A reservation needs no release: the background task removes it when it expires.
        let needs_release = |caller: CallerState| {
            caller.unanswered_since.is_some()
                || !caller.node.is_some_and(|node| node.entry.reserves())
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

    /// Attempts all keys, and releases the granted ones unless the whole call is granted.
    async fn acquire_or_undo(&self, locks: &[Lock<'_>]) -> Result<Acquired> {
        self.observations.align_cooldowns(locks);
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
                // Undo the grant. If a node stayed, `acquire_all` would report this permanent error
                // as a transient one, and the node would keep others out while the call retries.
                Err(error) if !error.is_transient() => Err(error),
                answer => return answer,
            },
        };

        // A call that gets a saved result sends no release. So release every key here, also those
        // that were refused or have failed.
        let to_release = if matches!(answer, Ok(Acquired::Done(_))) {
            locks.iter().collect()
        } else {
            granted
        };
        let undo = async |lock: &Lock<'_>| {
            boxed(self.release_one(&Lock {
                save: None,
                ..*lock
            }))
            .await
        };
        let releases = join_all(to_release.into_iter().map(undo)).await;

        match (answer, releases.into_iter().find_map(Result::err)) {
            // A node may be left, and only an error makes the caller release it.
            (Ok(Acquired::Done(_)), Some(error)) => Err(error),
            (answer, _) => answer,
        }
    }

    /// Builds the grant, with a fencing token if the lock asks for one. Tokens rise across all
    /// keys, so the token of one key serves the whole call.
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
            grant.fencing_token = Some(boxed(self.mint(lock)).await?.ok_or_else(gone)?);
        }

        Ok(Acquired::Granted(grant))
    }
}

/// Returns `Reserve` for a caller that retries after a pause, and otherwise `Leave`.
fn on_refusal(lock: &Lock<'_>) -> OnRefusal {
    let pause = lock.reserved_pause();
    if pause.is_zero() {
        return OnRefusal::Leave;
    }
    let ttl = pause + REQUEST_TIME;
    OnRefusal::Reserve(Entry::waiting(lock, ttl, ttl))
}
