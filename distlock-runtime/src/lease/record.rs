//! Everything that this process knows about one token.
//!
//! A record is created before the token's first request, and stays the same when the lock is handed
//! from call to call. A call that acquires its keys separately ends up with one record for all their
//! tokens, so that they share each renewal and the release.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem;
use std::time::Duration;

use super::Lease;
use super::retention::Retention;
use super::retry::Tick;
use super::state::{Action, Event, Stage, State};
use super::timing::{self, RenewalState, Verdict};
use crate::LostReason;
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::request::Acquisition;
use crate::types::key::Key;

pub(super) struct TokenRecord {
    /// A unique ID.
    pub(super) number: Tick,
    /// When the token was first requested. A call doesn't wait for tokens that are newer than its
    /// refusal, so they can't starve it.
    pub(super) since: Tick,
    /// Change this only through `TokenRef::update`, which keeps the indexes up to date.
    pub(super) entry: Mutex<Entry>,
}

pub(super) struct Entry {
    pub(super) state: State,
    /// The keys and tokens, with the request of their latest call.
    pub(super) locks: Acquisition,
    /// The lease of that call, which the renewals extend.
    pub(super) lease: Option<Lease>,
    /// `None` before the grant, and once the renewals have stopped for good.
    pub(super) renewal: Option<RenewalState>,
    /// The locks with the result that the owner's release carries.
    pub(super) carried: Option<Box<Acquisition>>,
    /// The locks with each result that the watchdog is saving.
    pub(super) saving: Vec<Acquisition>,
    /// Keeps each call with `min_hold` from ending.
    pub(super) min_holds: Vec<Retention>,
    pub(super) place: Place,
    /// The hashes of the keys under which the table lists the record. A collision only costs an
    /// unnecessary wait and an extra request.
    pub(super) listed_keys: Vec<u64>,
}

/// Where the table of tokens lists a record, and how it counts the record.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Place {
    pub(super) due: Time,
    /// Whether other calls have to find the record by key. An ordinary call's record never is.
    pub(super) is_listed: bool,
    pub(super) delays_shutdown: bool,
    pub(super) is_queued: bool,
}

impl Place {
    const NOWHERE: Place = Place {
        due: Time::FAR_FUTURE,
        is_listed: false,
        delays_shutdown: false,
        is_queued: false,
    };
}

/// The watchdog's next piece of work for a record.
pub(super) enum Work {
    Nothing,
    Renew(DueRenewal),
    Lose(Lease, LostReason),
    EndMinHold(Vec<Retention>),
    Save(Lease, Acquisition),
    Release,
}

pub(super) struct DueRenewal {
    pub(super) lease: Lease,
    /// When the renewal was due. This is used to report its delay.
    pub(super) due: Time,
    /// How much of the lease was left when the renewal was sent.
    pub(super) left: Duration,
}

impl Entry {
    pub(super) fn new(stage: Stage, locks: Acquisition) -> Entry {
        Entry {
            state: State::new(stage, locks.request.settings.ttl),
            locks,
            lease: None,
            renewal: None,
            carried: None,
            saving: Vec::new(),
            min_holds: Vec::new(),
            place: Place::NOWHERE,
            listed_keys: Vec::new(),
        }
    }

    pub(super) fn active_renewal(&self) -> Option<&RenewalState> {
        self.renewal.as_ref().filter(|_| self.state.is_renewed())
    }

    /// Returns the renewal state, if `lease` is the one that is being renewed.
    pub(super) fn renewal_of(&mut self, lease: &Lease) -> Option<&mut RenewalState> {
        let is_current = self.lease.as_ref().is_some_and(|it| it.is(lease));
        self.renewal.as_mut().filter(|_| is_current)
    }

    /// Returns the locks with each result that the store doesn't have yet.
    pub(super) fn unsaved(&self) -> impl Iterator<Item = &Acquisition> {
        let carried = self.carried.as_deref();
        let left_behind = carried.filter(|_| self.state.stage == Stage::Saving);
        self.saving.iter().chain(left_behind)
    }

    /// Returns whether the owner is sending a release that nobody is waiting for, and that the watchdog
    /// won't take over. If it succeeds, the record can simply be dropped.
    pub(super) fn is_unobserved(&self) -> bool {
        self.state.stage == Stage::Sending { has_result: false } && self.place == Place::NOWHERE
    }

    /// Returns where the record belongs after its latest change.
    pub(super) fn next_place(&self) -> Place {
        let state = &self.state;
        let renewal = self.active_renewal();
        Place {
            due: renewal.map_or(state.due, |it| it.next().min(state.due)),
            is_listed: state.saves > 0 || state.is_prefetch() || state.delays_next_call(Tick::MAX),
            delays_shutdown: state.delays_shutdown(),
            is_queued: state.is_queued(),
        }
    }

    /// Returns the hashes of the keys to list. A late result may be for a key that has been split off.
    pub(super) fn keys_to_list(&self) -> Vec<u64> {
        let of_results = self.unsaved().filter_map(|it| Some(&it.result()?.key));
        let keys = self.locks.request.keys.iter().chain(of_results);
        keys.map(hash).collect()
    }

    /// Returns the work that is due at `now`, and records that it has begun.
    pub(super) fn take_due(&mut self, now: Time) -> Option<Work> {
        if now < self.state.due {
            return self.take_due_renewal(now);
        }

        Some(match self.state.step(Event::Due, now) {
            Action::EndMinHold => Work::EndMinHold(mem::take(&mut self.min_holds)),
            Action::Save => {
                let locks = *self.carried.take()?;
                self.saving.push(locks.clone());
                Work::Save(self.lease.clone()?, locks)
            }
            Action::Release => Work::Release,
            Action::Continue | Action::Stop | Action::AwaitRecovery => Work::Nothing,
        })
    }

    /// A record stays scheduled while its renewal is in flight, so that its lease expires on time
    /// even if no reply arrives.
    fn take_due_renewal(&mut self, now: Time) -> Option<Work> {
        let renewal = self.renewal.as_mut().filter(|_| self.state.is_renewed())?;
        let action = renewal.action(now)?;
        let lease = self.lease.as_ref()?;

        Some(match action {
            timing::Action::Renew => {
                let due = renewal.renewal().unwrap_or(now);
                let left = renewal.end().saturating_since(now);
                renewal.sent(now);

                let lease = lease.clone();
                Work::Renew(DueRenewal { lease, due, left })
            }
            timing::Action::Await => {
                renewal.awaits();
                Work::Nothing
            }
            timing::Action::GiveUp(reason) => {
                self.renewal = None;
                Work::Lose(lease.clone(), reason)
            }
        })
    }

    /// Applies the verdict for a renewal of `lease`. The renewals stop if the lock was lost or the
    /// reply arrived after the deadline, and the caller then has to report the loss.
    pub(super) fn renewed(&mut self, lease: &Lease, verdict: Verdict, sent: Time, now: Time) {
        let Some(renewal) = self.renewal_of(lease) else {
            return;
        };

        let end = renewal.end();
        renewal.answered(verdict, sent, now, fastrand::f64());

        let continues = match verdict {
            // `extend` fails for a lease whose call has ended, but the lock may still be needed for
            // an unsaved result or for the next local call.
            Verdict::Extended => lease.extend(renewal.end(), now) || lease.has_ended() && now < end,
            Verdict::Unknown | Verdict::Overtaken => true,
            Verdict::Lost => false,
        };
        if !continues {
            self.renewal = None;
        }
    }
}

pub(super) fn hash(key: &Key) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}
