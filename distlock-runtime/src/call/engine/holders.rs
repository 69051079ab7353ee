//! Decides who counts as a holder during a shutdown, and may therefore take further locks.

use std::collections::HashMap;
use std::sync::Arc;
use std::thread::{self, ThreadId};

use tokio::task;

use crate::base::sync::Mutex;
use crate::call::nested::frames;
use crate::call::run::finishers;
use crate::lease::Lease;

/// The number of live guards that each task or thread has acquired. A guard can't tell when it
/// moves to another task, so it counts for the one that acquired it.
#[derive(Default)]
pub(in crate::call) struct Guards(Mutex<HashMap<Caller, usize>>);

impl Guards {
    /// Returns whether the caller is a function under a lock of `engine`, a closure of
    /// `Lease::spawn_blocking`, a future of `finish_on_drop` that has begun, or a task with a guard.
    pub(in crate::call) fn is_holder(&self, engine: u64) -> bool {
        frames::find(engine, Lease::is_held).is_some()
            || finishers::around_caller(|all| all.iter().any(|it| it.delays_shutdown(engine)))
            || self.0.lock().contains_key(&Caller::current())
    }

    /// Counts a guard for the calling task or thread.
    pub(in crate::call) fn count(self: &Arc<Self>) -> CountedGuard {
        let caller = Caller::current();
        *self.0.lock().entry(caller).or_default() += 1;
        CountedGuard {
            guards: self.clone(),
            caller,
        }
    }
}

/// Counts a guard until this is dropped.
pub(in crate::call) struct CountedGuard {
    guards: Arc<Guards>,
    caller: Caller,
}

impl Drop for CountedGuard {
    fn drop(&mut self) {
        let mut counts = self.guards.0.lock();
        if let Some(count @ 2..) = counts.remove(&self.caller) {
            counts.insert(self.caller, count - 1);
        }
    }
}

/// The task or thread that has acquired a guard.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Caller {
    Task(task::Id),
    /// A caller outside of any task, such as the future of `block_on` in `main`.
    Thread(ThreadId),
}

impl Caller {
    fn current() -> Caller {
        task::try_id().map_or_else(|| Caller::Thread(thread::current().id()), Caller::Task)
    }
}
