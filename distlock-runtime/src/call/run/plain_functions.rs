//! The plain locked functions that are running inside one `finish_on_drop` future, and their
//! deadlines.
//!
//! A plain function is one that saves no result. It has no deadline until the future is dropped. Its
//! time then counts from the drop, or from its own start if that is later.

use crate::base::clock::Time;
use crate::call::nested::frames;
use crate::lease::Lease;

#[derive(Debug, Default)]
pub(super) struct PlainFunctions {
    /// A function with several attributes is listed once for each of them.
    running: Vec<PlainFunction>,
    /// When the future was dropped.
    pub(super) dropped: Option<Time>,
}

#[derive(Debug)]
struct PlainFunction {
    lease: Lease,
    /// `None` if the function started before the future was dropped.
    started: Option<Time>,
}

impl PlainFunctions {
    pub(super) fn add(&mut self, lease: &Lease) {
        self.running.push(PlainFunction {
            lease: lease.clone(),
            started: self.dropped.and_then(|_| self.start_of_new_function()),
        });
    }

    /// A nested function shares its caller's start. Otherwise, a loop of nested calls would keep
    /// their caller running forever.
    fn start_of_new_function(&self) -> Option<Time> {
        let callers = frames::leases();
        let is_caller = |it: &&PlainFunction| callers.iter().any(|lease| lease.is(&it.lease));
        match self.running.iter().find(is_caller) {
            Some(caller) => caller.started,
            None => Some(Time::now()),
        }
    }

    pub(super) fn remove(&mut self, lease: &Lease) {
        if let Some(index) = self.running.iter().position(|it| it.lease.is(lease)) {
            self.running.swap_remove(index);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Returns the latest deadline of a running function, and that function's lease.
    ///
    /// `max_hold` counts from the acquisition, so it normally stops a function before this deadline
    /// does. The deadline still limits a function that has `on_lost = finish`.
    pub(super) fn last_deadline(&self) -> Option<(Time, Lease)> {
        let deadlines = self.running.iter().filter_map(|function| {
            let settings = function.lease.settings();
            let limit = settings.max_hold.unwrap_or(settings.ttl);
            let since = function.started.max(self.dropped)?;
            Some((since.saturating_add(limit), &function.lease))
        });

        let (deadline, lease) = deadlines.max_by_key(|(deadline, _)| *deadline)?;
        Some((deadline, lease.clone()))
    }
}
