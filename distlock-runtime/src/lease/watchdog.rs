//! Keeps leases alive, reports their loss, and releases what calls have left behind. This is the
//! handle: `thread.rs` has the loop, and `timing.rs` says when a lease is renewed.
//!
//! It has a thread, a runtime and, as stores connect, a connection of its own. So whatever the
//! application does to its own runtime, renewals go on: it may block that, starve it or end it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Timeout;

use super::cleanup::{Cleanup, FIRST_PAUSE};
use super::pending::PendingReleases;
use super::schedule::Due;
use super::shared::Shared;
use super::unsaved::UnsavedResults;
use super::{Lease, Phase, Progress, thread};
use crate::admission::Admission;
use crate::clock::Time;
use crate::request::{Acquisition, CallResult, Request};
use crate::store::{Store, StoreError};
use crate::sync::when;
use crate::{FencingToken, LockError, LostReason, task};

/// For how long a lock waits to be taken over by the next caller of this process.
const MAX_PARKED_TIME: Duration = Duration::from_secs(1);

/// The handle to a lock manager's watchdog. Its thread ends some time after this is dropped, once
/// all locks are free.
pub(crate) struct Watchdog {
    shared: Arc<Shared>,
    /// The process that has the thread. A fork of it doesn't.
    process: u32,
    runtime: io::Result<Handle>,
    pub(crate) unsaved: UnsavedResults,
    pub(crate) pending: Arc<PendingReleases>,
}

impl Watchdog {
    /// Starts the thread. If that fails, [`ensure_running`](Self::ensure_running) says so before
    /// any lock is acquired.
    pub(crate) fn start(store: Arc<dyn Store>, admission: Arc<Admission>) -> Watchdog {
        let shared = Arc::new(Shared::new(store, admission));
        let runtime = task::start(task::WATCHDOG, thread::work(shared.clone()));
        if let Ok(runtime) = &runtime {
            shared.admission.run_on(runtime);
        }
        Watchdog {
            shared,
            process: std::process::id(),
            runtime,
            unsaved: UnsavedResults::default(),
            pending: Arc::default(),
        }
    }

    pub(crate) fn admission(&self) -> &Arc<Admission> {
        &self.shared.admission
    }

    /// Fails in a forked child, which has no thread of ours.
    pub(crate) fn ensure_not_forked(&self) -> Result<(), LockError> {
        if self.process == std::process::id() {
            return Ok(());
        }
        Err(LockError::store(
            "renew locks after a fork",
            StoreError::permanent(
                "this lock manager belongs to the parent process; make one in the child",
            ),
        ))
    }

    /// Bounds `future` by a time that the watchdog's runtime counts. The caller's may have no
    /// timers, or there may be none.
    pub(crate) fn timeout<F: Future>(
        &self,
        time: Duration,
        future: F,
    ) -> Result<Timeout<F>, LockError> {
        let _entered = self.ensure_running()?.enter();
        Ok(tokio::time::timeout(time, future))
    }

    pub(crate) fn ensure_running(&self) -> Result<&Handle, LockError> {
        self.runtime
            .as_ref()
            .map_err(|error| LockError::no_thread("the watchdog", error))
    }

    /// Has the store connect the watchdog's runtime.
    pub(crate) async fn connect(&self) -> Result<(), LockError> {
        let store = self.shared.store.clone();
        let (connected, answer) = oneshot::channel();
        task::spawn_on(self.ensure_running()?, async move {
            let _ = connected.send(store.connect().await);
        });
        let answer = answer.await.unwrap_or_else(|_| {
            Err(StoreError::permanent(
                "the store panicked while it connected",
            ))
        });
        answer.map_err(|source| LockError::store("connect the watchdog", source))
    }

    /// Takes charge of locks that were granted by a request sent at `sent`. The thread wakes only
    /// if it would otherwise sleep for too long, which is once in a third of the ttl at most.
    pub(crate) fn watch(
        &self,
        acquisition: Acquisition,
        token: Option<FencingToken>,
        sent: Time,
    ) -> Lease {
        let progress = Progress::start(sent, &acquisition.request.settings, fastrand::f64());
        self.add(acquisition, token, sent, progress)
    }

    /// Goes on with locks that another caller of this process has passed on.
    pub(crate) fn take_over(
        &self,
        acquisition: Acquisition,
        token: Option<FencingToken>,
        progress: Progress,
    ) -> Lease {
        let now = Time::now();
        let progress = progress.passed_on(now, &acquisition.request.settings);
        self.add(acquisition, token, now, progress)
    }

    fn add(
        &self,
        acquisition: Acquisition,
        token: Option<FencingToken>,
        from: Time,
        progress: Progress,
    ) -> Lease {
        let lease = Lease::new(
            acquisition,
            token,
            Box::default(),
            from,
            Phase::Until(progress.end()),
        );
        self.shared
            .add(|schedule| (schedule.watch(lease.clone(), progress), ()));
        lease
    }

    /// Keeps a lease from being released until its `min_hold` has passed, counted from now.
    pub(crate) fn hold_at_least(&self, lease: &Lease) {
        let (Some(min_hold), Ok(runtime)) = (lease.settings().min_hold, &self.runtime) else {
            return;
        };
        let retention = lease.retain();
        task::spawn_on(runtime, async move {
            tokio::time::sleep(min_hold).await;
            drop(retention);
        });
    }

    /// Stops renewing a lease at `until`, so that its locks are free a ttl later at the latest.
    pub(crate) fn renew_until(&self, lease: &Lease, until: Time) {
        let mut state = self.shared.lock();
        if let Some(progress) = state.schedule.unwatch(lease) {
            state
                .schedule
                .watch(lease.clone(), progress.renewed_until(until));
        }
    }

    /// Stops renewing a lease at once. Returns how far it had come, if it was renewed.
    pub(crate) fn unwatch(&self, lease: &Lease) -> Option<Progress> {
        self.shared.lock().schedule.unwatch(lease)
    }

    /// Keeps locks for the next caller of this process, for a second at most. Nothing if that isn't
    /// possible.
    pub(crate) fn park(&self, acquisition: &Acquisition) -> Option<Parked> {
        self.park_cleanup(
            Cleanup {
                is_parked: true,
                ..Cleanup::new(acquisition.clone())
            },
            MAX_PARKED_TIME,
        )
    }

    /// Does the same while a call releases the locks in the background. If it doesn't get that done
    /// in a second, the watchdog does.
    pub(crate) fn park_released(&self, acquisition: &Acquisition) -> Option<Parked> {
        let pending = Some(self.pending.begin(acquisition.request.clone()));
        self.park_cleanup(
            Cleanup {
                pending,
                ..Cleanup::new(acquisition.clone())
            },
            MAX_PARKED_TIME,
        )
    }

    /// Stands by while a call saves its result. After `time`, the watchdog saves the result and
    /// releases the locks.
    pub(crate) fn park_result(
        &self,
        lease: &Lease,
        saving: Acquisition,
        time: Duration,
    ) -> Option<Parked> {
        self.park_cleanup(
            Cleanup {
                lease: Some(lease.clone()),
                ..Cleanup::new(saving)
            },
            time,
        )
    }

    fn park_cleanup(&self, cleanup: Cleanup, time: Duration) -> Option<Parked> {
        let at = Time::after(time);
        let due = self
            .shared
            .add(|schedule| (at, schedule.add(cleanup, at)))
            .ok()?;
        Some(Parked {
            shared: self.shared.clone(),
            due,
        })
    }

    /// Waits for the releases of these locks up to the one with the number `last`, for as long as
    /// two attempts may take.
    pub(crate) async fn released(&self, request: &Request, last: u64) {
        let time = MAX_PARKED_TIME.saturating_add(request.settings.command_timeout);
        if let Ok(ended) = self.timeout(time, self.pending.ended(&request.keys, last)) {
            let _ = ended.await;
        }
    }

    /// Releases locks that are held, or that a request without an answer may have set.
    pub(crate) fn release(&self, acquisition: Acquisition) {
        self.shared.release(Cleanup::new(acquisition), Time::now());
    }

    /// Saves the result of a call that has ended, and then releases its locks. The lease is renewed
    /// until then.
    pub(crate) fn save_and_release(
        &self,
        lease: &Lease,
        saving: Acquisition,
        parked: Option<Parked>,
    ) {
        self.unsaved.add(&saving);
        match parked {
            // A parked result is sent when it is dropped, unless it is on its way already.
            Some(parked) => drop(parked),
            None => self.shared.release(
                Cleanup {
                    lease: Some(lease.clone()),
                    ..Cleanup::new(saving)
                },
                Time::now(),
            ),
        }
    }

    /// Counts as a release that is under way, until the result is dropped. So
    /// [`settled`](Self::settled) waits for work before a release.
    #[cfg(feature = "idempotent")]
    pub(crate) fn expect_release(&self) -> impl Send + use<> {
        struct Expected(Arc<Shared>);

        impl Drop for Expected {
            fn drop(&mut self) {
                self.0.lock().releasing -= 1;
                self.0.settled.notify_waiters();
            }
        }

        self.shared.lock().releasing += 1;
        Expected(self.shared.clone())
    }

    /// Releases locks once more that were released while a request for them may still have been on
    /// its way.
    pub(crate) fn release_again(&self, acquisition: Acquisition) {
        let at = Time::after(FIRST_PAUSE);
        self.shared.release(Cleanup::unsettled(acquisition), at);
    }

    /// Saves the result of a call whose lock stays held. Returns once the store has accepted or
    /// rejected it. If the future is dropped, this goes on.
    pub(crate) async fn save_while_held(&self, lease: &Lease, result: Arc<CallResult>) {
        let root = lease.root_of(&result.key);
        let (saved, answer) = oneshot::channel();
        let acquisition = root.acquisition().saving(Some(result));
        self.unsaved.add(&acquisition);
        let holder = Some((root.retain(), saved));
        self.shared.release(
            Cleanup {
                holder,
                ..Cleanup::new(acquisition)
            },
            Time::now(),
        );
        if answer.await == Ok(false) {
            root.lose(LostReason::Gone, 0);
        }
    }

    /// Tells the holders. From now on, a refused result is given up at once: the process may not
    /// live for another ttl.
    pub(crate) fn begin_shutdown(&self) {
        let held = self.shared.lock().schedule.begin_shutdown();
        for lease in held {
            lease.0.lost.notify_waiters();
        }
    }

    /// Ends all leases, and returns them.
    pub(crate) fn lose_all(&self, reason: LostReason) -> Vec<Lease> {
        let held = self.shared.lock().schedule.take_all();
        for lease in &held {
            lease.lose(reason, 0);
        }
        held
    }

    /// Returns once everything is released that may be held. Requests that may still be on their
    /// way aren't waited for.
    pub(crate) async fn settled(&self) {
        when(&self.shared.settled, || {
            self.shared.lock().is_settled().then_some(())
        })
        .await;
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.shared.lock().ending = true;
        self.shared.wake.notify_one();
    }
}

/// Locks that are kept for the next caller of this process. If nobody takes them in time, or this
/// is dropped, they are released: a caller whose runtime is blocked must not keep them from
/// everybody else.
pub(crate) struct Parked {
    shared: Arc<Shared>,
    due: Due,
}

impl Parked {
    /// Takes the locks over, unless they were released meanwhile.
    pub(crate) fn take(self) -> Option<Acquisition> {
        // In two steps: callers are woken when the leftover is dropped, and that must not happen
        // under the lock.
        let cleanup = self.shared.lock().schedule.take_back(self.due);
        cleanup.map(|cleanup| cleanup.acquisition)
    }
}

impl Drop for Parked {
    fn drop(&mut self) {
        let parked = self.shared.lock().schedule.take_back(self.due);
        if let Some(cleanup) = parked {
            self.shared.release(cleanup, Time::now());
        }
    }
}
