//! Checks that each `Busy` has a holder or a waiter that explains it.
//!
//! Another process can still be releasing a lock shortly after its call has ended. The caller's own
//! lock manager knows of its releases, so a call that it has finished or dropped explains nothing.

use std::time::Duration;

use super::users::{GRACE, Need, User, UserRecord};
use super::{Judge, SeenLease};
use crate::sim::age;
use crate::sim::search::manual::{Excuse, Promise};
use crate::store::LockMode;

/// How old the refusal that ends a wait may be. The simulated store's waiters poll.
const MAX_REFUSAL_AGE: Duration = Duration::from_millis(500);

const MAX_RESERVATION: Duration = Duration::from_millis(1_500);

/// A request that was refused at some time after `since`.
struct Refused<'a> {
    user: &'a UserRecord,
    need: &'a Need,
    since: Duration,
}

impl Judge {
    pub(super) fn check_busy(&mut self, user: User, key: &str) {
        let user = self.user(user);
        let delay = self.delay(user.process, user.began);
        let since = age()
            .saturating_sub(MAX_REFUSAL_AGE + delay)
            .max(user.began);

        // The error doesn't say which of the attributes with this key has failed.
        let needs = user.needs.iter().filter(|it| it.key == key);
        let refusals: Vec<_> = needs.map(|need| Refused { user, need, since }).collect();
        if refusals.iter().any(|it| self.is_contended(it)) {
            return;
        }

        let is_abandoned = |(other, _)| self.abandoned_until(other) >= Some(since);
        let is_left = |(other, need)| self.is_left_revoked(other, need);
        let excuses = [
            (
                Excuse::Reserved,
                refusals.iter().any(|it| self.is_reserved(it)),
            ),
            (Excuse::Abandoned, self.users_of_key(key).any(is_abandoned)),
            (
                Excuse::RevokedInMinHold,
                self.users_of_key(key).any(is_left),
            ),
        ];
        let is_recent_own = |(other, _): (&UserRecord, _)| {
            other.process == user.process && other.precedes(user) && other.end() + GRACE >= since
        };
        let promise = if self.users_of_key(key).any(is_recent_own) {
            Promise::NextCallIsNotBusy
        } else {
            Promise::BusyHasCause
        };
        let how = format_args!("`{key}` is busy, although nobody holds it or waits for it");
        self.broke_unless(promise, &excuses, how);
    }

    pub(super) fn users_of_key(&self, key: &str) -> impl Iterator<Item = (&UserRecord, &Need)> {
        let users = self.users.all.iter().rev();
        let needs = users.flat_map(|user| user.needs.iter().map(move |need| (user, need)));
        needs.filter(move |(_, need)| need.key == key)
    }

    /// Returns whether the other users of the key have left no room for the request.
    fn is_contended(&self, refused: &Refused<'_>) -> bool {
        let others = self.users_of_key(&refused.need.key);
        let others = others.filter(|(other, need)| self.may_be_in_the_way(other, need, refused));

        let (mut permits, mut limit) = (0, u32::MAX);
        for (other, need) in others {
            // Nobody overtakes a waiter, even if they could share the lock.
            let has_waited = other.started.is_none_or(|it| it + GRACE >= refused.since);
            if need.patience.queues && has_waited {
                return true;
            }

            match (need.mode, refused.need.mode) {
                (LockMode::Read, LockMode::Read) => {}
                (LockMode::Permits(theirs), LockMode::Permits(own)) => {
                    permits += 1;
                    limit = limit.min(theirs).min(own);
                    if permits >= limit || self.may_fill_limit(other, refused) {
                        return true;
                    }
                }
                _ => return true,
            }
        }
        false
    }

    /// Returns whether `other` can have held or awaited the key when the request was refused.
    fn may_be_in_the_way(&self, other: &UserRecord, need: &Need, refused: &Refused<'_>) -> bool {
        if need
            .kept_until
            .is_some_and(|end| end + GRACE >= refused.since)
        {
            return true;
        }

        let user = refused.user;
        let is_same_manager = (other.process, need.manager) == (user.process, refused.need.manager);
        if std::ptr::eq(other, user) {
            // The detached work of an earlier lookup keeps that lookup's permit.
            let is_above = need.level < refused.need.level;
            return is_above && !is_same_manager
                || user.call.is_some_and(|it| self.has_lent_permit(it));
        }

        let is_caller = self.callers(user).any(|it| Some(it) == other.call);
        if is_same_manager && is_caller {
            // A call that has moved to another task can't reenter its callers' locks any more.
            let mut calls = user.call.into_iter().chain(self.callers(user));
            return calls.any(|it| self.call(it).moved.is_some());
        }

        if is_same_manager && self.awaits_earlier_key(other, need, refused.since) {
            return false;
        }

        let is_own_past = is_same_manager && other.precedes(user) && !other.is_detached;
        !is_own_past && other.end() + GRACE >= refused.since
    }

    /// Returns whether `waiter` has been waiting since `since` for a key that sorts before `need`.
    ///
    /// Its turn for `need` hasn't come then. If it has acquired that key early, it has to give the key
    /// to any other call of its lock manager.
    fn awaits_earlier_key(&self, waiter: &UserRecord, need: &Need, since: Duration) -> bool {
        let Some(call) = waiter.call.map(|it| self.call(it)) else {
            return false;
        };
        // Other calls can have held the key already, for their callers or without their function.
        let is_plain = waiter.caller.is_none()
            && need.level == 0
            && call.function.levels.len() == 1
            && call.function.levels[0].keep().is_none();
        let is_waiting = waiter.started.is_none() && !call.is_abandoned;
        if !is_plain || !is_waiting || self.was_disrupted(call.user) {
            return false;
        }

        let mut earlier = waiter.needs.iter().filter(|it| it.key < need.key);
        earlier.any(|it| self.has_had_one_writer(&it.key, since)) && !self.may_be_hot(waiter, need)
    }

    /// Returns whether the key had a local queue when `waiter` began or was first refused. The call
    /// then takes its turn in that queue first, wherever the key sorts.
    fn may_be_hot(&self, waiter: &UserRecord, need: &Need) -> bool {
        self.users_of_key(&need.key).any(|(other, its)| {
            let is_local = (other.process, its.manager) == (waiter.process, need.manager);
            let was_active =
                other.began <= waiter.began + GRACE && other.end() + GRACE >= waiter.began;
            let hands_over = its.patience.queues && its.mode == LockMode::Exclusive;
            is_local && hands_over && was_active && !std::ptr::eq(other, waiter)
        })
    }

    /// Returns whether one function has been running with `key` as its exclusive lock since `since`.
    fn has_had_one_writer(&self, key: &str, since: Duration) -> bool {
        self.users_of_key(key).any(|(user, need)| {
            let call = user.call.map(|it| self.call(it));
            let lease = call.and_then(|it| it.leases.get(need.level));
            need.mode == LockMode::Exclusive
                && user.started.is_some_and(|it| it <= since)
                && call.is_some_and(|it| it.finished.is_none() && !it.is_abandoned)
                && lease.is_some_and(SeenLease::is_held)
        })
    }

    /// Returns whether `other` can block a request for a permit on its own. Each of its lookups takes
    /// a permit, and the calls inside one function take turns in using that function's permit.
    fn may_fill_limit(&self, other: &UserRecord, refused: &Refused<'_>) -> bool {
        let has_lookups = (other.call).is_some_and(|it| self.call(it).lookup_leases.is_some());
        let mut shared =
            (self.callers(other)).filter(|it| self.callers(refused.user).any(|own| own == *it));
        let (key, manager) = (&refused.need.key, refused.need.manager);
        has_lookups || shared.any(|it| self.user(self.call(it).user).needs(key, manager))
    }

    fn is_reserved(&self, refused: &Refused<'_>) -> bool {
        let mode = refused.need.mode;
        let reserves = |(other, need): (&UserRecord, &Need)| {
            let is_recent = other.end() + MAX_RESERVATION >= refused.since;
            need.patience.retries && !need.mode.is_like(mode) && is_recent
        };
        mode.is_shared() && self.users_of_key(&refused.need.key).any(reserves)
    }
}
