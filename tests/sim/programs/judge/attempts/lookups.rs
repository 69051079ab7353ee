//! Answers each `recover` truthfully, and records what it has proved about earlier attempts.

use std::time::Duration;

use crate::Lease;
use crate::sim::age;
use crate::sim::programs::Call;
use crate::sim::programs::judge::users::{GRACE, Kind};
use crate::sim::programs::judge::{Judge, SeenLease, at_least};
use crate::sim::programs::program::Level;
use crate::sim::search::manual::{Excuse, Promise};

pub(in crate::sim::programs) struct Lookup {
    key: String,
    began: Duration,
    /// The call and the attribute whose `recover` this is, unless an operator makes the lookup.
    of: Option<(Call, Level)>,
    is_found: bool,
}

impl Judge {
    /// Begins the `recover` of the attribute at `index`. `leases` are those of the task.
    pub(in crate::sim::programs) fn begin_own_lookup(
        &mut self,
        call: Call,
        index: usize,
        leases: &[Lease],
    ) -> Lookup {
        let record = self.call(call);
        let (key, level) = (record.keys[index][0].clone(), record.function.levels[index]);
        self.note(format_args!("{call:?} runs `recover` for `{key}`"));
        self.works_for(Some(call));
        self.check_length_of_wait(self.call(call).user);
        self.calls[call.0].lookup_leases = Some(leases.iter().map(SeenLease::new).collect());
        self.calls[call.0].lookup_began = Some(age());
        self.check_limits_of_lookup(call);

        Lookup {
            is_found: self.has_effect(&key),
            key,
            began: age(),
            of: Some((call, level)),
        }
    }

    /// Checks that each limit of `call` has room for one more lookup.
    fn check_limits_of_lookup(&mut self, call: Call) {
        let record = self.call(call);
        let levels = record.function.levels.iter().zip(&record.keys);
        let limits = levels.filter(|(level, _)| level.has("permits"));
        let mut limits =
            limits.flat_map(|(level, keys)| keys.iter().map(|key| (key, level.permits)));

        let is_full = |(key, permits): &(&String, u32)| {
            let others = self
                .running_lookups()
                .filter(|it| self.needs_own_permit(*it, key));
            self.needs_own_permit(call, key) && others.count() >= *permits as usize
        };
        if let Some(key) = limits.find(is_full).map(|(key, _)| key.clone()) {
            let how = format_args!("`{key}` has no permit left for the lookup of {call:?}");
            self.broke(Promise::LookupsAreLimited, how);
        }
    }

    /// Returns whether the lookup of `call` counts against the limit `key`. It doesn't if it can share
    /// a caller's permit, or continues although it has lost its own.
    fn needs_own_permit(&self, call: Call, key: &str) -> bool {
        let locks = |it: Call| self.call(it).keys.iter().flatten().any(|own| own == key);
        let mut leases = self.call(call).lookup_leases.iter().flatten();
        let is_lost = leases.any(|it| it.lease.keys().any(|own| own == key) && it.is_lost());
        locks(call) && !is_lost && !self.lineage(call).skip(1).any(locks)
    }

    /// Checks that no call stalls its last limit while it waits for `settle`.
    pub(in crate::sim::programs::judge) fn inspect_pauses(&mut self) {
        let mut callers = self.users.live.values().filter_map(|it| match it.kind {
            Kind::Caller(call) => Some(call),
            _ => None,
        });
        let Some(call) = callers.find(|it| self.keeps_permit_of_lookup(*it)) else {
            return;
        };

        let user = self.user(self.call(call).user);
        let excuses = [self.fault(user.process, user.waits_since, Excuse::SlowRequest)];
        let how = format_args!("{call:?} keeps its permit after its lookup");
        self.broke_unless(Promise::NoPermitForRecovery, &excuses, how);
    }

    fn keeps_permit_of_lookup(&self, call: Call) -> bool {
        let record = self.call(call);
        let Some(last) = record.lookup_leases.as_ref().and_then(|it| it.last()) else {
            return false;
        };

        let is_limit = record.function.levels.last().unwrap().has("permits");
        let is_pausing = record.leases.is_empty()
            && age() > self.user(record.user).waits_since + GRACE
            && self.running_lookups().all(|it| it != call);
        is_limit && is_pausing && last.is_held() && !self.has_lent_permit(call)
    }

    /// Returns whether the `recover` of `call` has made calls, which can keep its permit.
    pub(in crate::sim::programs::judge) fn has_lent_permit(&self, call: Call) -> bool {
        let mut scopes = self.calls.iter().map(|it| &it.scope);
        scopes.any(|it| it.caller == Some(call) && it.is_lookup)
    }

    pub(in crate::sim::programs) fn begin_operator_lookup(
        &mut self,
        key: &str,
        is_blind: bool,
    ) -> Lookup {
        Lookup {
            key: key.to_owned(),
            began: age(),
            of: None,
            is_found: !is_blind && self.has_effect(key),
        }
    }

    fn has_effect(&self, key: &str) -> bool {
        let mut attempts = self.attempts.all.iter();
        attempts.any(|it| it.key == key && it.has_effect && !it.is_replaced)
    }

    /// Returns whether the lookup has found an effect.
    pub(in crate::sim::programs) fn end_lookup(&mut self, lookup: &Lookup) -> bool {
        let Lookup { key, is_found, .. } = lookup;
        self.note(format_args!(
            "a lookup for `{key}` finds something: {is_found}"
        ));
        if *is_found {
            self.record_recovery(lookup);
            return true;
        }

        for attempt in self.attempts.all.iter_mut().filter(|it| it.key == *key) {
            let level = lookup.of.map_or(attempt.level, |(_, level)| level);
            let settled = attempt.last_active + at_least(level.settle);
            attempt.is_ruled_out |= level.has("recover") && lookup.began >= settled;
            attempt.was_missed = true;
        }
        false
    }

    /// Records that a result may be saved for the earlier attempts of the lookup's request.
    fn record_recovery(&mut self, lookup: &Lookup) {
        if let Some((call, _)) = lookup.of {
            self.record_rival(call);
        }

        let own = lookup.of.map(|(call, _)| self.result_keys(call));
        for attempt in &mut self.attempts.all {
            let level = match &own {
                Some(own) => own
                    .iter()
                    .find(|(key, _)| *key == attempt.key)
                    .map(|it| it.1),
                None => (attempt.key == lookup.key).then_some(attempt.level),
            };
            let Some(level) = level else { continue };

            let record = &self.calls[attempt.call.0];
            let is_same_request = lookup.of.is_none_or(|(call, _)| {
                let new = &self.calls[call.0];
                let is_same_amount = new.scope.arguments.amount == record.scope.arguments.amount;
                let is_same_function = new.function.row.name == record.function.row.name;
                is_same_function && (is_same_amount || !level.compares_amount())
            });

            if is_same_request {
                let end = age() + at_least(level.keep().unwrap_or_default());
                attempt.recovered_until = Some(attempt.recovered_until.unwrap_or(end).min(end));
                attempt.has_seen_result = true;
            } else if attempt.key == lookup.key && attempt.was_missed {
                // The operator's lookup was wrong, so the key is in doubt again.
                attempt.reopened_by = lookup.of.map(|(call, _)| call);
                attempt.is_ruled_out = false;
                attempt.was_missed = false;
            }
        }
    }
}
