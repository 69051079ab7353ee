use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::link::{Link, now};
use super::{age, here};
use crate::FencingToken;
use crate::lease::Lease;
use crate::store::{Lock, Store};

/// Checks distlock's guarantees whenever a locked function makes progress, and records the first
/// violation.
#[derive(Default)]
pub(super) struct Judge {
    pub(super) history: Vec<(u128, usize, String)>,
    pub(super) fault: Option<String>,
    /// The highest fencing token seen for each key. The `fenced` field below holds every (key,
    /// token) pair seen so far.
    tokens: BTreeMap<String, FencingToken>,
    fenced: BTreeSet<(String, FencingToken)>,
    used_tickets: BTreeSet<String>,
}

impl Judge {
    pub(super) fn note(&mut self, event: impl Into<String>) {
        self.history
            .push((age().as_nanos(), here().name, event.into()));
    }

    /// Records that a function is about to start under a resumed lock, and checks that its ticket
    /// hasn't been used before.
    pub(super) fn resumed(&mut self, ticket: &str) {
        if !self.used_tickets.insert(ticket.to_owned()) {
            self.found(&format!("the ticket {ticket} starts work twice"));
        }
    }

    /// Checks distlock's guarantees just before a locked function does its next piece of work.
    pub(super) fn step(&mut self, lease: &Lease, link: &Link) {
        self.note(format!("step under {}", lease.token()));
        if !lease.is_held() {
            self.found(&format!(
                "{} works under a lease that is over",
                lease.token()
            ));
        }
        for key in lease.request().keys.iter() {
            let (root, key) = (lease.root_of(key), key.as_str());
            let holders = link.server.step(|store| store.holders(key));
            if !holders
                .iter()
                .any(|holder| root.acquisition().has_token(holder))
            {
                self.found(&format!(
                    "{} works on `{key}`, which the store has given to {holders:?}",
                    lease.token()
                ));
            }
            let is_saved = |key| {
                link.server
                    .step(|store| now(store.result(Lock::new(key, "", Duration::ZERO))))
                    .unwrap()
                    .is_some()
            };
            if lease
                .request()
                .result_key()
                .is_some_and(|result| result.as_str() == key)
                && is_saved(key)
            {
                self.found(&format!(
                    "{} works on `{key}`, which has a saved result",
                    lease.token()
                ));
            }
            let Some(token) = lease.fencing_token() else {
                continue;
            };
            let last = self.tokens.get(key).copied();
            if self.fenced.insert((key.to_owned(), token)) && last.is_some_and(|last| last >= token)
            {
                self.found(&format!(
                    "the fencing token of `{key}` is {token} after {last:?}"
                ));
            }
            self.tokens
                .insert(key.to_owned(), last.unwrap_or(token).max(token));
        }
    }

    pub(super) fn found(&mut self, fault: &str) {
        let fault = format!("after {:?}: {fault}", age());
        self.note(fault.clone());
        self.fault.get_or_insert(fault);
    }
}
