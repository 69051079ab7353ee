//! Records who has held the lock and what work has been done, and reports what must never happen.
//!
//! None of these checks depends on time, so a slow machine can't fail them.

use std::cell::{Cell, RefCell};

use distlock::{Lease, LockError};

use crate::call::Outcome;
use crate::suite::at_most_once::DECLINED;

#[derive(Default)]
pub(super) struct Ledger {
    /// The lease of every holder so far. Each scenario's holders exclude each other.
    leases: RefCell<Vec<Lease>>,
    work: Cell<Work>,
    /// The number of payments that have succeeded. Each payment returns its own number.
    payments: Cell<u32>,
    /// The first violation. It isn't raised as a panic, because a job would catch that.
    violation: RefCell<Option<String>>,
}

/// What the next payment has to find.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Work {
    #[default]
    NotDone,
    /// An at-most-once attempt has started, so no other attempt may start.
    Started,
    Done(u32),
    /// An operator may have changed the key, so a payment can run or return an earlier result.
    Unknown,
}

/// How the body of a payment ends.
#[derive(Clone, Copy)]
pub(super) enum Ending {
    Succeeds,
    IsDeclined,
    /// The body fails in a way that leaves its key in doubt.
    Fails,
}

impl Ledger {
    pub(super) fn add_holder(&self, lease: &Lease) {
        let mut leases = self.leases.borrow_mut();
        if lease.is_held() && leases.iter().any(Lease::is_held) {
            self.fail("the lock has two holders");
        }
        leases.push(lease.clone());
    }

    pub(super) fn holders(&self) -> usize {
        self.leases.borrow().len()
    }

    pub(super) fn payments(&self) -> u32 {
        self.payments.get()
    }

    pub(super) fn start_payment(&self, is_at_most_once: bool) {
        if let work @ (Work::Started | Work::Done(_)) = self.work.get() {
            self.fail(&format!("work is repeated, although it was {work:?}"));
        }
        if is_at_most_once {
            self.work.set(Work::Started);
        }
    }

    pub(super) fn end_payment(&self, ending: Ending) -> Outcome {
        match ending {
            Ending::Succeeds => {
                self.payments.set(self.payments.get() + 1);
                self.work.set(Work::Done(self.payments.get()));
                Ok(self.payments.get())
            }
            Ending::IsDeclined => {
                self.work.set(Work::NotDone);
                Err(DECLINED)
            }
            Ending::Fails => Err(LockError::NotInstalled),
        }
    }

    /// Checks what a payment has returned to its caller. A call whose own payment has succeeded
    /// must return its result.
    pub(super) fn check_outcome(&self, outcome: &Outcome, payments_before: u32) {
        let work = self.work.get();
        let is_right = match outcome {
            Err(_) if self.payments() > payments_before => false,
            Ok(number) => work == Work::Done(*number) || work == Work::Unknown,
            Err(LockError::InDoubt { .. }) => !matches!(work, Work::Done(_)),
            Err(LockError::UnreadableResult { .. }) => false,
            Err(_) => true,
        };
        if !is_right {
            self.fail(&format!("the work is {work:?}, but a call got {outcome:?}"));
        }
    }

    /// Lifts the checks until the next payment runs. Call this before an operator changes the key.
    pub(super) fn allow_any_outcome(&self) {
        self.work.set(Work::Unknown);
    }

    pub(super) fn fail(&self, violation: &str) {
        self.violation
            .borrow_mut()
            .get_or_insert_with(|| violation.to_owned());
    }

    pub(super) fn violation(&self) -> Option<String> {
        self.violation.borrow().clone()
    }
}
