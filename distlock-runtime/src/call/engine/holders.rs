//! Decides which callers are treated as holders during a shutdown, and may therefore acquire more
//! locks.

use std::collections::HashMap;
use std::sync::Arc;
use std::thread::{self, ThreadId};

use tokio::task;

use crate::base::sync::Mutex;
use crate::call::nested::frames;
use crate::call::run::finishers;

/// The number of live guards that each task or thread has acquired.
///
/// A guard can't detect that it has moved to another task, so it is always counted for the task
/// that acquired it.
#[derive(Default)]
pub(in crate::call) struct Guards(Mutex<HashMap<Caller, usize>>);

impl Guards {
    /// Returns whether the caller is a holder, which means that it is one of these:
    ///
    /// - A function that has started, and is running under one of the locks of `engine`.
    /// - A closure passed to `Lease::spawn_blocking`.
    /// - A `finish_on_drop` future that has started.
    /// - A task that has a guard.
    pub(in crate::call) fn is_holder(&self, engine: u64) -> bool {
        frames::is_working(engine)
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

/// Keeps a guard counted until this value is dropped.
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

/// The task or thread that acquired a guard.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Caller {
    Task(task::Id),
    /// A caller outside any task, such as the future that `main` passes to `block_on`.
    Thread(ThreadId),
}

impl Caller {
    fn current() -> Caller {
        task::try_id().map_or_else(|| Caller::Thread(thread::current().id()), Caller::Task)
    }
}
