//! Checks mutual exclusion, rate limits, fencing tokens and tickets.
//!
//! A lease never becomes valid again, so it is enough to compare each new holder with the others.

use std::collections::BTreeMap;
use std::time::Duration;

use super::users::User;
use super::{Judge, SeenLease, at_least};
use crate::sim::age;
use crate::sim::programs::Call;
use crate::sim::search::manual::{Excuse, Promise};
use crate::store::LockMode;
use crate::{FencingToken, Lease, LostReason};

#[derive(Default)]
pub(super) struct Holders {
    all: Vec<Holder>,
    fencing_tokens: BTreeMap<String, FencingToken>,
    tickets: Vec<Ticket>,
}

/// A function or a guard that has started to use a key.
#[derive(Clone)]
struct Holder {
    key: String,
    mode: LockMode,
    lease: SeenLease,
    user: User,
    call: Option<Call>,
    manager: usize,
    /// The outermost call that locks the key with the same lock manager, if this is a call. Its nested
    /// calls share its lock.
    outermost: Option<Call>,
    min_hold_end: Duration,
}

struct Ticket {
    key: String,
    text: String,
    began: Duration,
    /// The earliest time at which the suspension can end by itself.
    end: Duration,
    is_taken_up: bool,
    is_used: bool,
}

impl Judge {
    pub(super) fn check_exclusion_of_call(&mut self, call: Call) {
        let record = self.call(call);

        let mut holders = Vec::new();
        for (index, level) in record.function.levels.iter().enumerate() {
            let min_hold = level.min_hold().unwrap_or_default();
            let manager = level.manager();
            let locks = |it: &Call, key: &str| self.user(self.call(*it).user).needs(key, manager);
            holders.extend(record.keys[index].iter().map(|key| Holder {
                key: key.clone(),
                mode: level.mode(),
                lease: record.leases[index].clone(),
                user: record.user,
                call: Some(call),
                manager,
                outermost: self.lineage(call).filter(|it| locks(it, key)).last(),
                min_hold_end: age() + at_least(min_hold),
            }));
        }

        for holder in holders {
            self.admit(holder);
        }
    }

    pub(in crate::sim::programs) fn guard_acquired(
        &mut self,
        user: User,
        lease: &Lease,
        mode: LockMode,
    ) {
        self.note(format_args!("a guard holds `{}`", lease.key()));
        self.acquired(user);
        self.admit(Holder {
            key: lease.key().to_owned(),
            mode,
            lease: SeenLease::new(lease),
            user,
            call: None,
            manager: 0,
            outermost: None,
            min_hold_end: Duration::ZERO,
        });
    }

    fn admit(&mut self, new: Holder) {
        if !new.lease.is_held() {
            return;
        }

        // The calls that a `recover` has made can start before the call that encloses them.
        let encloses = |outer: Call, inner: Call| self.lineage(inner).any(|it| it == outer);
        let is_nested = |old: &Holder| match (old.call, new.call) {
            (Some(one), Some(other)) if old.manager == new.manager => {
                encloses(one, other) || encloses(other, one)
            }
            _ => false,
        };
        let others = self.holders.all.iter();
        let others = others.filter(|old| old.key == new.key && !is_nested(old));
        let (holding, limiting): (Vec<_>, Vec<_>) = others
            .filter(|old| old.lease.is_held() || age() < old.min_hold_end)
            .cloned()
            .partition(|old| old.lease.is_held());

        let key = &new.key;
        if let Some(old) = conflict(&new, holding.iter()) {
            let promise = if old.shares_lock_with(&new) {
                Promise::NestedExclusion
            } else {
                Promise::Exclusion
            };
            self.broke(promise, format_args!("`{key}` has too many holders"));
        } else if conflict(&new, holding.iter().chain(&limiting)).is_some() {
            // A revoked lock can't be renewed, so it may expire early if its function starts late.
            let kept = |old: &&Holder| {
                let is_revoked = self.was_revoked(key, self.user(old.user).began);
                !(old.has_lost_its_limit() || is_revoked) || !self.was_disrupted(old.user)
            };
            let rest = conflict(&new, holding.iter().chain(limiting.iter().filter(kept)));

            // The permit of a `recover` has its own time limits, which can be shorter than `min_hold`.
            let is_lent = |old: &Holder| !self.recovering_callers(old.user).is_empty();
            let own = limiting
                .iter()
                .filter(kept)
                .filter(|old| !(is_lent(old) && old.lease.is_lost()));
            let is_cut_short = conflict(&new, holding.iter().chain(own)).is_none();

            self.broke_unless(
                Promise::RateLimit,
                &[
                    (Excuse::LimitAfterLoss, rest.is_none()),
                    (Excuse::LentPermit, is_cut_short),
                ],
                format_args!("`{key}` is used again before `min_hold` has passed"),
            );
        }

        self.check_suspensions(key);
        self.check_fencing_token(&new);
        self.holders.all.push(new);
    }

    fn check_fencing_token(&mut self, new: &Holder) {
        let is_first_use = |old: &Holder| old.key != new.key || !old.shares_lock_with(new);
        let token = new.lease.lease.fencing_token();
        let Some(token) = token.filter(|_| self.holders.all.iter().all(is_first_use)) else {
            return;
        };

        let last = self.holders.fencing_tokens.insert(new.key.clone(), token);
        if last >= Some(token) {
            let how = format_args!("the fencing token of `{}` hasn't risen", new.key);
            self.broke(Promise::FencingTokensRise, how);
        }
    }
}

/// # Tickets
impl Judge {
    pub(in crate::sim::programs) fn suspended(
        &mut self,
        user: User,
        key: &str,
        text: String,
        at: Duration,
        time: Duration,
    ) {
        self.note(format_args!("`{key}` is suspended for {time:?}"));
        self.keep_locks(user, time);
        self.holders.tickets.push(Ticket {
            key: key.to_owned(),
            text,
            began: at,
            end: at + at_least(time),
            is_taken_up: false,
            is_used: false,
        });
    }

    /// Returns the current time. The extension can take effect even if its caller doesn't wait for it.
    pub(in crate::sim::programs) fn extension_began(
        &mut self,
        user: User,
        text: &str,
        time: Duration,
    ) -> Duration {
        if !self.ticket(text).is_used {
            self.keep_locks(user, time);
        }
        self.may_be_abandoned_for(user, time)
    }

    pub(in crate::sim::programs) fn extended(&mut self, text: &str, at: Duration, time: Duration) {
        self.note(format_args!("a ticket is extended for {time:?}"));
        let ticket = self.ticket(text);
        ticket.end = ticket.end.max(at + at_least(time));
    }

    /// Returns the key and the text of the latest ticket.
    pub(in crate::sim::programs) fn latest_ticket(&self) -> Option<(String, String)> {
        let ticket = self.holders.tickets.last()?;
        Some((ticket.key.clone(), ticket.text.clone()))
    }

    /// Like [`latest_ticket`](Self::latest_ticket), for a call that tries to resume it.
    pub(in crate::sim::programs) fn take_up_ticket(&mut self) -> Option<(String, String)> {
        self.holders.tickets.last_mut()?.is_taken_up = true;
        self.latest_ticket()
    }

    pub(in crate::sim::programs) fn resumed(&mut self, user: User, lease: &Lease, text: &str) {
        if std::mem::replace(&mut self.ticket(text).is_used, true) {
            let how = format_args!("a ticket for `{}` works twice", lease.key());
            self.broke(Promise::TicketWorksOnce, how);
        }
        self.end_suspension(lease.key());
        self.guard_acquired(user, lease, LockMode::Exclusive);
    }

    fn ticket(&mut self, text: &str) -> &mut Ticket {
        let mut tickets = self.holders.tickets.iter_mut();
        tickets.find(|ticket| ticket.text == text).unwrap()
    }

    fn check_suspensions(&mut self, key: &str) {
        let is_valid = |it: &&Ticket| it.key == key && !it.is_used && age() < it.end;
        let Some(ticket) = self.holders.tickets.iter().rfind(is_valid) else {
            return;
        };

        let excuses = [
            (Excuse::TicketUsedUp, ticket.is_taken_up),
            (Excuse::Revoked, self.was_revoked(key, ticket.began)),
        ];
        let how = format_args!("`{key}` is acquired while it is suspended");
        self.broke_unless(Promise::SuspendedLockStays, &excuses, how);
    }
}

impl Holder {
    fn shares_lock_with(&self, other: &Holder) -> bool {
        self.outermost.is_some()
            && (self.outermost, self.manager) == (other.outermost, other.manager)
    }

    /// Returns whether the lock was lost in a way that can end it before its `min_hold`.
    fn has_lost_its_limit(&self) -> bool {
        matches!(
            self.lease.end(),
            Some(LostReason::Expired | LostReason::Gone)
        )
    }
}

/// Returns one of `others` if they can't all hold their lock together with `new`.
fn conflict<'a>(new: &Holder, others: impl Iterator<Item = &'a Holder>) -> Option<&'a Holder> {
    let mut permits: Vec<&Holder> = Vec::new();
    for old in others {
        match (old.mode, new.mode) {
            (LockMode::Read, LockMode::Read) => {}
            (LockMode::Permits(_), LockMode::Permits(limit)) => {
                let is_counted = permits.iter().any(|it| it.shares_lock_with(old));
                if !is_counted && !old.shares_lock_with(new) {
                    permits.push(old);
                }
                if permits.len() >= limit as usize {
                    return Some(old);
                }
            }
            _ => return Some(old),
        }
    }
    None
}
