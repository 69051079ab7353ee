//! Reentrancy for calls that are nested inside a locked function.
//!
//! If the outer function already holds some of the call's keys, the call reuses the outer lease for
//! those keys:
//!
//! 1. [`NestedCall::of`] finds the outer leases in the task's frames.
//! 2. [`NestedCall::exclude_siblings`] checks that the lock modes are compatible. It then acquires
//!    an in-process lock for each held key, because the outer function may poll several nested
//!    calls concurrently, for example with `join!`.
//! 3. The caller acquires the [`missing`](NestedCall::missing) keys from the store.
//! 4. [`NestedCall::enter`] combines all the leases into one. No acquisition is sent to the store
//!    for the held keys, so this step has to look up the saved result and request the fencing token
//!    itself.
//!
//! A nested idempotent call saves its own result without waiting for the outer call to finish. The
//! result is saved under the call's first key. If an idempotent outer call locks `order:1`, an
//! idempotent nested call can therefore lock `label:1` and `order:1`, in that order.

pub(super) mod frames;
pub(super) mod order;
mod fencing;

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

use super::acquire::claim::{NoLock, Refused};
use super::engine::Engine;
use super::release::guard::LockGuard;
use crate::base::clock::Time;
use crate::lease::Lease;
use crate::request::{Acquisition, Request};
use crate::store::{LockMode, Refusal};
use crate::types::error::invalid;
use crate::types::key::{Key, Keys};
use crate::types::options::{Origin, Settings};
use crate::{LockError, events};

/// A call whose task already holds at least one of its keys.
pub(super) struct NestedCall<'a> {
    request: &'a Arc<Request>,
    /// Each key that the task already holds, with the innermost lease that covers it.
    held: Vec<(&'a Key, Lease)>,
    /// The innermost lease that covers all of the call's keys. If there is such a lease, its lock
    /// mode determines whether the call can reenter.
    covering: Option<Lease>,
    /// The permits that lock out sibling calls.
    locks: Vec<OwnedSemaphorePermit>,
    started: Time,
    /// The deadline for all waiting and retrying in this call.
    until: Time,
}

impl<'a> NestedCall<'a> {
    /// Returns `None` if the calling task holds none of the request's keys.
    pub(super) fn of(engine: &Engine, request: &'a Arc<Request>) -> Option<NestedCall<'a>> {
        if !frames::any() {
            return None;
        }

        let held: Vec<_> = request
            .keys
            .iter()
            .filter_map(|key| {
                Some((
                    key,
                    frames::find(engine.number, |lease| lease.has_key(key))?,
                ))
            })
            .collect();
        if held.is_empty() {
            return None;
        }

        let started = Time::now();
        let until = started.saturating_add(request.settings.nested_wait_budget());
        let covering = frames::find(engine.number, |lease| {
            request.keys.iter().all(|key| lease.has_key(key))
        });

        Some(NestedCall {
            request,
            held,
            covering,
            locks: Vec::new(),
            started,
            until,
        })
    }

    /// Returns the error for a call that requests a guard, because guards can't reenter a lock.
    pub(super) fn refusal_of_guard(&self) -> LockError {
        let key = self
            .held
            .first()
            .map_or(self.request.keys.first(), |(key, _)| key);
        self.check()
            .err()
            .unwrap_or_else(|| LockError::WouldDeadlock {
                key: key.to_string(),
            })
    }

    /// Returns whether the call would reenter the permit of a run of `recover`.
    pub(super) fn is_in_lookup(&self) -> bool {
        self.covering
            .as_ref()
            .is_some_and(Lease::is_lent_to_recover)
    }

    /// Fails if the call has a ticket. Reentering the lock would accept any ticket unchecked.
    pub(super) fn reject_ticket(&self) -> Result<(), LockError> {
        match self.request.suspended.get() {
            Some(_) => Err(self.refusal_of_guard()),
            None => Ok(()),
        }
    }

    /// Checks that each held key can be reentered.
    fn check(&self) -> Result<(), LockError> {
        self.held.iter().try_for_each(|(key, outer)| {
            let mode = self.covering.as_ref().unwrap_or(outer).settings().mode;
            check_reentry(key, outer, mode, self.request)
        })
    }

    /// Waits until no other call nested in the same function is using the keys in a conflicting
    /// mode. The time limit is the same as when waiting for any other holder.
    pub(super) async fn exclude_siblings(&mut self, engine: &Engine) -> Result<(), NoLock> {
        self.check()?;

        let request = self.request;
        request.count_attempt();

        for (key, outer) in &self.held {
            let Some((lock, permits)) = outer.nested_lock(key, request.settings.mode) else {
                continue;
            };

            let mut taken = lock.clone().try_acquire_many_owned(permits).ok();
            if taken.is_none() && Time::now() < self.until {
                taken = engine
                    .until(self.until, lock.clone().acquire_many_owned(permits))
                    .await?
                    .and_then(Result::ok);
            }

            // A sibling that was dropped keeps its turn until it has closed its mark.
            if taken.is_none() && engine.tokens().is_releasing(&request.keys) {
                engine.watchdog.released(request).await;
                taken = lock.clone().try_acquire_many_owned(permits).ok();
            }

            let Some(taken) = taken else {
                let index = request.keys.index_of(key);
                let refused = Refused::Held(Refusal {
                    index,
                    ..Refusal::by(&*engine.owner, outer.remaining())
                });
                refused.report_last(&Acquisition::new(request.clone()));
                return Err(refused.into_no_lock(engine, request, self.started));
            };

            // Permits are returned in order, so a sibling that gets `taken` finds the others free.
            if request.settings.mode != LockMode::Read {
                self.locks.extend(exclude_readers(key, outer)?);
            }
            self.locks.push(taken);
        }

        Ok(())
    }

    /// Returns the locks that the call still has to acquire from the store, if any.
    pub(super) fn missing(&self) -> Option<Acquisition> {
        let Request { keys, settings, .. } = &**self.request;
        let missing = keys
            .given()
            .iter()
            .filter(|key| self.held.iter().all(|(held, _)| held != key));
        let missing = Keys::new(missing.cloned().collect()).ok()?;

        let wait = settings.wait.map(|_| self.until.remaining());
        let settings = Settings {
            wait,
            // `enter` requests a single fencing token for both the held keys and the new ones.
            fencing_token: false,
            ..*settings
        };

        Some(Acquisition::new(Arc::new(
            self.request.part(missing, &settings),
        )))
    }

    /// Combines the outer leases and the `added` locks into one guard.
    ///
    /// The lock manager doesn't treat this as a new call, so it isn't rejected during a shutdown.
    pub(super) async fn enter(
        self,
        engine: Arc<Engine>,
        added: Option<LockGuard>,
    ) -> Result<LockGuard, NoLock> {
        let request = self.request;
        let lease = Lease::nested(request.clone(), self.outer_leases(added.as_ref()));
        // An outer function may have finished or lost its lock while this call was waiting.
        lease.ensure_held()?;

        self.look_for_result(&engine).await?;
        if request.settings.fencing_token && lease.any_fencing_token().is_none() {
            lease.raise_fencing_token(fencing::issue(&engine, &lease, self.until).await?);
        }

        warn_of_ignored_max_hold(&lease);
        lease.reporter().nested();
        Ok(LockGuard::nested(
            engine.enter_again(),
            lease,
            self.locks,
            added,
        ))
    }

    /// Returns the leases that hold the call's keys, without duplicates.
    fn outer_leases(&self, added: Option<&LockGuard>) -> Vec<Lease> {
        let mut leases: Vec<Lease> = added
            .map(|guard| guard.lease().clone())
            .into_iter()
            .collect();

        for (_, outer) in &self.held {
            if !leases.iter().any(|known| known.is(outer)) {
                leases.push(outer.clone());
            }
        }
        leases
    }

    /// Looks up the saved result of an idempotent call and returns it as [`NoLock::Done`]. One
    /// lookup is enough, because nobody else can save a result while the outer function holds the
    /// lock.
    async fn look_for_result(&self, engine: &Engine) -> Result<(), NoLock> {
        let request = self.request;
        let Some(key) = request.result_key() else {
            return Ok(());
        };

        // An earlier call in this process may have a result that hasn't reached the store yet.
        if let Some(result) = engine.tokens().unsaved_result(key) {
            return Err(NoLock::Done(result));
        }

        let mut pauses = request.settings.backoff.pauses();
        loop {
            let error = match engine
                .store
                .result(request.lock(key, "", request.settings.command_timeout))
                .await
            {
                Ok(None) => return Ok(()),
                Ok(Some(result)) => return Err(NoLock::Done(result.into())),
                Err(error) => error,
            };

            if !error.is_transient() || Time::now() >= self.until {
                return Err(Refused::Failed(error).into_no_lock(engine, request, self.started));
            }
            let pause = pauses.next(None);
            engine
                .pause_after(&error, request, pause, self.until)
                .await?;
        }
    }
}

/// Warns if a nested call has a `max_hold`, and none of its locks has any time limit.
fn warn_of_ignored_max_hold(lease: &Lease) {
    let settings = lease.settings();
    let (Some(_), Origin::Application) = (settings.max_hold, settings.origin) else {
        return;
    };

    let is_limited = |root: &Lease| root.settings().max_hold.is_some();
    if !lease.roots().into_iter().any(is_limited) {
        events::max_hold_ignored(lease.request().context.function);
    }
}

/// Locks out the siblings of each reader between a call and the lease that lets it write `key`.
///
/// This fails instead of waiting, because two readers that both want to write would wait forever.
fn exclude_readers(key: &Key, mut lease: &Lease) -> Result<Vec<OwnedSemaphorePermit>, LockError> {
    let refusal = || LockError::UpgradeNotSupported {
        key: key.to_string(),
    };

    let mut taken = Vec::new();
    while lease.settings().mode == LockMode::Read {
        lease = lease.outer_of(key).ok_or_else(refusal)?;
        let (lock, all) = lease
            .nested_lock(key, LockMode::Exclusive)
            .ok_or_else(refusal)?;

        // The enclosing reader has one permit itself.
        let others = lock.clone().try_acquire_many_owned(all - 1);
        taken.push(others.map_err(|_| refusal())?);
    }
    Ok(taken)
}

/// Checks that a call can reenter `outer`, when its task holds `key` in `mode`. A call that can't
/// reenter must fail rather than wait for the lock, because its task would be waiting for itself.
fn check_reentry(
    key: &Key,
    outer: &Lease,
    mode: LockMode,
    request: &Request,
) -> Result<(), LockError> {
    let suits = match (mode, request.settings.mode) {
        (LockMode::Exclusive, _) | (LockMode::Read, LockMode::Read) => true,
        // A nested call can't ask for a lower `permits` limit than the outer call, because the
        // semaphore might already have more holders than the lower limit allows.
        (LockMode::Permits(held), LockMode::Permits(wanted)) => held <= wanted,
        (_, LockMode::Exclusive) => {
            return Err(LockError::UpgradeNotSupported {
                key: key.to_string(),
            });
        }
        _ => false,
    };

    // A permit of `recover` is meant for the calls inside it. Each of them keeps the permit for its
    // own `min_hold`, so each one counts against a rate limit.
    if suits && outer.is_lent_to_recover() {
        return Ok(());
    }

    if !suits || !request.settings.reentrant {
        return Err(LockError::WouldDeadlock {
            key: key.to_string(),
        });
    }

    if request.settings.min_hold.is_some() {
        // With permits, moving `min_hold` would let all nested calls share the caller's one permit.
        let fix = match request.settings.mode {
            LockMode::Permits(_) => {
                "so that each call counts against the limit, remove the calling function's lock, \
                 or give that lock another key"
            }
            _ => "move `min_hold` to the calling function",
        };
        let reason = format!(
            "the calling function already holds `{key}` and controls when it is released; {fix}"
        );
        return Err(invalid("min_hold", reason));
    }

    let saves_here = |request: &Request| request.result_key() == Some(key);
    if saves_here(request)
        && outer
            .with_outer()
            .iter()
            .any(|lease| saves_here(lease.request()))
    {
        let reason = format!(
            "the calling function already saves its own result under `{key}`; use a \
                     different key for the nested call"
        );
        return Err(invalid("idempotent", reason));
    }
    Ok(())
}
