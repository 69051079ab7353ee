//! Checks two rules about tokens in every simulation that uses a simulated network or a slow store:
//!
//! - No lease with a token is held when a release of that token is sent, or when it arrives.
//! - A token that a call has sent in a release is never sent in an acquisition afterwards.
//!
//! The first violation fails the simulation when it ends. An immediate panic would go unnoticed,
//! because the watchdog survives a store that panics.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::{APPLICATION, Process, age, here};
use crate::lease::{Lease, ON_WATCH, WeakLease};
use crate::store::Lock;

#[derive(Default)]
pub(super) struct Tokens {
    /// The latest lease for each key and token, and the process whose clock measures that lease.
    /// An earlier lease has either handed its lock over or been merged into this one.
    leases: BTreeMap<(String, String), (WeakLease, Arc<Process>)>,
    released: BTreeSet<String>,
    violation: Option<String>,
}

thread_local! {
    /// `None` outside a simulation.
    static TOKENS: RefCell<Option<Tokens>> = const { RefCell::new(None) };
}

/// Runs `simulation`, and panics if it has broken a rule.
pub(super) fn checked<T>(seed: u64, simulation: impl FnOnce() -> T) -> T {
    replace(Some(Tokens::default()));
    let output = simulation();

    if let Some(violation) = TOKENS.take().unwrap().violation {
        panic!("seed {seed}, {violation}");
    }
    output
}

/// Replaces this thread's record of tokens, and returns the previous one.
pub(super) fn replace(tokens: Option<Tokens>) -> Option<Tokens> {
    ON_WATCH.set(note_lease);
    TOKENS.replace(tokens)
}

/// Returns the first violation so far, which then no longer fails the simulation.
#[cfg(feature = "idempotent")]
pub(super) fn take_violation() -> Option<String> {
    TOKENS.with_borrow_mut(|tokens| tokens.as_mut()?.violation.take())
}

/// Records a lease that the watchdog has created.
fn note_lease(lease: &Lease) {
    TOKENS.with_borrow_mut(|tokens| {
        let Some(tokens) = tokens else { return };
        for lock in &*lease.acquisition().locks(Duration::ZERO) {
            let name = (lock.key.to_owned(), lock.token.to_owned());
            tokens.leases.insert(name, (lease.downgrade(), here()));
        }
    });
}

/// Checks a request that may acquire `lock`, at the time when it is sent.
pub(super) fn check_acquisition(lock: &Lock<'_>) {
    with(|tokens| {
        if tokens.released.contains(lock.token) {
            tokens.found(lock, "is requested with a token that was released");
        }
    });
}

/// Checks a release of `lock`, at the time when it is sent or arrives.
pub(super) fn check_release(lock: &Lock<'_>) {
    with(|tokens| {
        // An operator's release of a suspended lock has no ttl. The call that is suspending the lock
        // can't know about it, and may repeat its transfer, which then fails because it creates nothing.
        if !lock.ttl.is_zero() {
            tokens.released.insert(lock.token.to_owned());
        }

        let name = (lock.key.to_owned(), lock.token.to_owned());
        if let Some((lease, process)) = tokens.leases.get(&name)
            && let Some(lease) = lease.upgrade()
            && process.enter(APPLICATION, || lease.is_held())
        {
            tokens.found(lock, "is released while its lease is held");
        }
    });
}

fn with(check: impl FnOnce(&mut Tokens)) {
    TOKENS.with_borrow_mut(|tokens| check(tokens.as_mut().unwrap()));
}

impl Tokens {
    fn found(&mut self, lock: &Lock<'_>, what: &str) {
        let Lock { key, token, .. } = lock;
        let violation = format!("after {:?}: `{key}` {what} ({token})", age());
        self.violation.get_or_insert(violation);
    }
}
