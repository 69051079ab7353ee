//! The handle of a token's owner.
//!
//! The owner is a `Claim` or a `StoreWait` until the lock is granted, and a `LockGuard` afterwards. A
//! hand-over or a prefetch moves the handle to another call.

use std::mem::{self, DropGuard};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Lease;
use super::phase::Phase;
use super::state::{Action, Event, Purpose, Stage};
use super::timing::RenewalState;
use super::tokens::{TokenRef, Tokens};
use crate::FencingToken;
use crate::base::clock::Time;
use crate::request::Acquisition;

/// How long the watchdog waits for a hand-over or a background release before it releases the lock
/// itself. This keeps a caller that is no longer polled from locking everybody else out.
pub(crate) const PATIENCE: Duration = Duration::from_secs(1);

/// The duty to release a token. Dropping it passes that duty to the watchdog.
///
/// The owner must end the token's lease before it drops, offers or releases the token.
pub(crate) struct TokenGuard(pub(super) DropGuard<TokenRef, fn(TokenRef)>);

/// A held lock, with the lease of the call that may use it.
pub(crate) struct Leased {
    pub(crate) lease: Lease,
    pub(crate) token: TokenGuard,
}

impl Leased {
    /// Ends the lease, so that the lock can be passed on. If it was lost, the lock is released.
    pub(crate) fn into_token(self) -> Option<TokenGuard> {
        self.lease.end().ok().map(|_| self.token)
    }
}

impl Tokens {
    /// Creates the record for a request that is about to be sent, and that may acquire `locks`.
    pub(crate) fn ask(self: &Arc<Self>, locks: Acquisition) -> TokenGuard {
        TokenGuard::new(self.create(Stage::Asking, locks, None))
    }

    /// Like [`ask`](Self::ask), for locks that give way to every other local call. Returns `None` if
    /// this process is already prefetching or releasing one of them.
    pub(crate) fn prefetch(self: &Arc<Self>, locks: Acquisition) -> Option<TokenGuard> {
        if !self.listed(locks.request.keys.iter(), &|_| true).is_empty() {
            return None;
        }

        let token = self.ask(locks);
        token.0.update(|it| it.state.purpose = Purpose::Prefetch);
        Some(token)
    }
}

impl TokenGuard {
    fn new(token: TokenRef) -> TokenGuard {
        TokenGuard(DropGuard::new(token, |token| {
            token.step(Event::Leave);
        }))
    }

    pub(crate) fn locks(&self) -> Acquisition {
        self.0.locks()
    }

    /// Gives up the token without a release, because the store has nothing for it or another record
    /// has become responsible for it.
    pub(crate) fn forget(self) {
        DropGuard::dismiss(self.0).step(Event::Forget);
    }

    /// Lets another local call take the lock, or the place in the store's queue, until the given time.
    /// Returns `false` if it has to be released instead.
    pub(crate) fn offer(&self, until: Time) -> bool {
        self.0.step(Event::Offer(until)) == Action::Continue
    }

    /// Accepts an offer. Returns `false` if it has been withdrawn, or too little of its lease is left.
    pub(crate) fn take(&self) -> bool {
        let now = Time::now();
        self.0.update(|entry| {
            let is_fresh = entry.renewal.is_none_or(|it| it.is_fresh(now));
            is_fresh && entry.state.step(Event::Take, now) == Action::Continue
        })
    }

    /// Like `Watchdog::begin_closing`, for a call that never received its lease.
    #[cfg(feature = "idempotent")]
    pub(crate) fn begin_closing(&self) -> impl Send + use<> {
        self.0.clone().begin_closing()
    }

    /// Drops the guard. If the watchdog has already taken over, this causes another release, for an
    /// owner whose request was still in flight at that time.
    pub(crate) fn release_again(self) {
        let token = DropGuard::dismiss(self.0);
        if token.step(Event::Leave) == Action::Stop {
            drop(token.tokens.ask(token.locks()));
        }
    }

    /// Starts the lease of `locks`, which the store has granted to a request sent at `sent`.
    pub(crate) fn granted(
        self,
        locks: Acquisition,
        fencing_token: Option<FencingToken>,
        sent: Time,
    ) -> Option<Leased> {
        let renewal = RenewalState::start(sent, &locks.request.settings, fastrand::f64());
        self.begin_lease(Event::Granted, locks, fencing_token, sent, |_| {
            Some(renewal)
        })
    }

    /// Like [`take`](Self::take), and starts the next call's lease. The deadline stays the same.
    ///
    /// `locks` may include those of `others`, which then become part of this record. Their common
    /// lease ends when the first of them would.
    pub(crate) fn take_over(
        self,
        locks: Acquisition,
        fencing_token: Option<FencingToken>,
        others: Option<TokenGuard>,
    ) -> Option<Leased> {
        let theirs = match &others {
            Some(others) => Some(others.0.record.entry.lock().renewal?),
            None => None,
        };

        let (now, request) = (Time::now(), locks.request.clone());
        let leased = self.begin_lease(Event::Take, locks, fencing_token, now, |ours| {
            let both = ours?.earliest(theirs.or(ours)?);
            both.is_fresh(now)
                .then(|| both.passed_on(now, &request.settings))
        })?;

        if let Some(others) = others {
            others.forget();
        }
        Some(leased)
    }

    fn begin_lease(
        self,
        event: Event,
        locks: Acquisition,
        fencing_token: Option<FencingToken>,
        from: Time,
        next_renewal: impl FnOnce(Option<RenewalState>) -> Option<RenewalState>,
    ) -> Option<Leased> {
        let record = Arc::downgrade(&self.0.record);
        let lease = Lease::new(locks, fencing_token, record, Box::default(), from);

        let _previous = self.0.update(|entry| {
            let renewal = next_renewal(entry.renewal)?;
            if entry.state.step(event, from) == Action::Stop {
                return None;
            }

            lease.0.state.start(Phase::Until(renewal.end()));
            entry.renewal = Some(renewal);

            let is_for_another_call = !Arc::ptr_eq(&entry.locks.request, lease.request());
            let replace = || mem::replace(&mut entry.locks, lease.acquisition().clone()).request;
            Some((
                is_for_another_call.then(replace),
                entry.lease.replace(lease.clone()),
            ))
        })?;

        // A shutdown that begins after this check finds the lease in the table.
        if self.0.tokens.is_shutting_down.load(Ordering::SeqCst) {
            lease.note_shutdown();
        }
        #[cfg(test)]
        super::ON_WATCH.get()(&lease);

        Some(Leased { lease, token: self })
    }

    /// Keeps only the `hot` locks, and returns a new record for the `others`, whose release has begun.
    pub(crate) fn split(&self, hot: Acquisition, others: Acquisition) -> TokenGuard {
        let TokenRef { tokens, record } = &*self.0;
        let others = TokenGuard::new(tokens.create(Stage::Held, others, Some(record.since)));
        others.0.step(Event::Send {
            until: Time::after(PATIENCE),
            has_result: false,
        });

        self.0.update(|entry| mem::replace(&mut entry.locks, hot));
        others
    }
}
