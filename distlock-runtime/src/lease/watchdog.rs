//! The handle to the watchdog, which renews leases, reports lost locks, and releases locks that
//! calls have left behind. Its event loop is in `thread.rs`.
//!
//! The watchdog has its own thread and runtime, and with most stores, its own connections. Renewals
//! therefore continue even if the application blocks, starves or shuts down its runtime.
//!
//! A call that is about to release or hand over a lock can *park* it. This schedules a cleanup to
//! run shortly afterwards, which the call cancels if all goes well ([`Parked`]). That way, the lock
//! is released even if the call is never polled again.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Timeout;

use super::cleanup::{Cleanup, FIRST_PAUSE, Kind};
use super::save_task::SaveTask;
use super::schedule::Due;
use super::shared::Shared;
use super::unsaved::UnsavedResults;
use super::{Lease, Phase, RenewalState, deadline, thread};
use crate::admission::Admission;
use crate::base::clock::{MAX_TIMER, Time};
use crate::base::process::Process;
use crate::base::sync::when;
use crate::base::task;
use crate::request::{Acquisition, CallResult, Fate, Request};
use crate::store::{Store, StoreError};
use crate::types::key::Keys;
use crate::{FencingToken, LockError, LostReason};

/// How long a lock stays parked for a hand-over or a background release before the watchdog
/// releases it.
const MAX_PARKED_TIME: Duration = Duration::from_secs(1);

/// A handle to a lock manager's watchdog. After the handle is dropped, the thread exits as soon as
/// all cleanups have finished.
pub(crate) struct Watchdog {
    shared: Arc<Shared>,
    /// The process that started the thread. A forked child has no watchdog thread.
    process: Process,
    /// The watchdog's runtime, or the error that prevented its thread from starting.
    runtime: io::Result<Handle>,
    pub(crate) unsaved: UnsavedResults,
}

impl Watchdog {
    /// Starts the thread. If that fails, [`ensure_running`](Self::ensure_running) returns the error
    /// before any lock is acquired.
    pub(crate) fn start(store: Arc<dyn Store>, admission: Arc<Admission>) -> Watchdog {
        let shared = Arc::new(Shared::new(store, admission));
        let process = Process::current();
        let runtime = if process.detects_forks() {
            task::start(task::WATCHDOG, thread::work(shared.clone()))
        } else {
            Err(io::ErrorKind::OutOfMemory.into())
        };

        if let Ok(runtime) = &runtime {
            shared.admission.run_on(runtime);
        }

        Watchdog {
            shared,
            process,
            runtime,
            unsaved: UnsavedResults::default(),
        }
    }

    pub(crate) fn admission(&self) -> &Arc<Admission> {
        &self.shared.admission
    }

    /// Fails in a forked child process, where nothing would renew the locks.
    pub(crate) fn ensure_not_forked(&self) -> Result<(), LockError> {
        if !self.process.has_forked() {
            return Ok(());
        }

        Err(LockError::store(
            "renew locks after a fork",
            StoreError::permanent(
                "this lock manager belongs to the parent process; create a new lock manager in the \
                 child process",
            ),
        ))
    }

    /// Applies a timeout to `future`, using a timer on the watchdog's runtime because the caller
    /// may have no runtime, or one without timers. `time` is capped at [`MAX_TIMER`].
    pub(crate) fn timeout<F: Future>(
        &self,
        time: Duration,
        future: F,
    ) -> Result<Timeout<F>, LockError> {
        let _entered = self.ensure_running()?.enter();
        Ok(tokio::time::timeout(time.min(MAX_TIMER), future))
    }

    /// Returns the watchdog's runtime, or an error if its thread couldn't start.
    pub(crate) fn ensure_running(&self) -> Result<&Handle, LockError> {
        self.runtime
            .as_ref()
            .map_err(|error| LockError::no_thread("the watchdog", error))
    }

    /// Connects to the store on the watchdog's runtime, and returns a future that resolves to the
    /// outcome. See `admission/preflight.rs`.
    pub(crate) fn connect(
        &self,
    ) -> Result<impl Future<Output = Result<(), StoreError>> + use<>, LockError> {
        let runtime = self.ensure_running()?;
        Ok(self.admission().preflight.run(runtime))
    }

    /// Creates and schedules the lease of locks that were granted to a request sent at `sent`.
    /// Wakes the thread only if it would sleep past the first renewal.
    pub(crate) fn watch(
        &self,
        acquisition: Acquisition,
        token: Option<FencingToken>,
        sent: Time,
    ) -> Lease {
        let progress = RenewalState::start(sent, &acquisition.request.settings, fastrand::f64());
        self.add(acquisition, token, sent, progress)
    }

    /// Creates and schedules the lease of a lock that another local caller has handed over. The
    /// deadline stays the same.
    pub(crate) fn take_over(
        &self,
        acquisition: Acquisition,
        token: Option<FencingToken>,
        progress: RenewalState,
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
        progress: RenewalState,
    ) -> Lease {
        let lease = Lease::new(
            acquisition,
            token,
            Box::default(),
            from,
            Phase::Until(progress.end()),
        );
        #[cfg(test)]
        super::ON_WATCH.get()(&lease);

        self.shared
            .add(|schedule| (schedule.watch(lease.clone(), progress), ()));
        lease
    }

    /// Restarts a lease's `max_hold` from now, unless the lease is already over.
    #[cfg(feature = "idempotent")]
    pub(crate) fn restart_hold(&self, lease: &Lease) {
        let now = Time::now();
        let mut state = self.shared.lock();
        if let Some(mut progress) = state.schedule.unwatch(lease) {
            let restarted = progress.held_from(now, lease.settings());
            if lease.extend(restarted.end(), now) {
                lease.set_hold_restarted(now);
                progress = restarted;
            }
            state.schedule.watch(lease.clone(), progress);
        }
    }

    /// Stops renewing a lease at `until`, so that its locks expire at most one `ttl` later. This
    /// replaces any earlier limit.
    pub(crate) fn renew_until(&self, lease: &Lease, until: Time) {
        self.shared.add(|schedule| {
            let progress = schedule.unwatch(lease).map(|it| it.renewed_until(until));
            let next = progress.map(|progress| schedule.watch(lease.clone(), progress));
            (next.unwrap_or(Time::FAR_FUTURE), ())
        });
    }

    /// Asks the store right away whether the lock with `token` still exists, after a sign that the store
    /// has lost data. If that lock is being handed over, it is released instead.
    pub(crate) fn verify(&self, token: &str) {
        let now = Time::now();
        let parked = self.shared.add(|schedule| {
            if let Some(lease) = schedule.with_token(token)
                && let Some(progress) = schedule.unwatch(&lease)
            {
                schedule.watch(lease, progress.due_at(now));
            }
            (now, schedule.take_parked(token))
        });

        if let Some(parked) = parked {
            self.shared.release(parked, now);
        }
    }

    /// Stops renewing a lease, and moves its deadline to that of a lease of `ttl` that starts now.
    /// `ttl` must be shorter than the rest of the lease.
    pub(crate) fn expire_after(&self, lease: &Lease, ttl: Duration) {
        self.unwatch(lease);
        let now = Time::now();
        lease.extend(deadline(now, ttl), now);
    }

    /// Stops renewing a lease. Returns its renewal state, if it was watched.
    pub(crate) fn unwatch(&self, lease: &Lease) -> Option<RenewalState> {
        self.shared.lock().schedule.unwatch(lease)
    }

    /// Ends a lease without releasing its locks, so that another lease can take them over. Returns
    /// the renewal state. If the lease has been lost, this releases the locks and returns `None`.
    pub(crate) fn detach(&self, lease: &Lease) -> Option<RenewalState> {
        let progress = self.unwatch(lease);
        let is_held = lease.end().is_ok();
        if !is_held || progress.is_none() {
            self.release(lease.acquisition().clone());
        }
        progress.filter(|_| is_held)
    }

    /// Schedules a fallback release for locks that are being handed over. The next local caller has
    /// [`MAX_PARKED_TIME`] to take over the locks and cancel the release.
    ///
    /// Like all `park` methods, this returns `None` if the schedule is full.
    pub(crate) fn park(&self, acquisition: &Acquisition) -> Option<Parked> {
        self.park_until(acquisition, Time::after(MAX_PARKED_TIME))
    }

    /// Like [`park`](Self::park), for locks that have to be taken over by `until`.
    pub(crate) fn park_until(&self, acquisition: &Acquisition, until: Time) -> Option<Parked> {
        self.park_cleanup(Cleanup::new(acquisition.clone(), Kind::HandOver), until)
    }

    /// Schedules a fallback release for locks that their call is releasing in the background. Also
    /// registers the call's release as pending, so that other local calls can wait for it.
    pub(crate) fn park_released(&self, acquisition: &Acquisition) -> Option<Parked> {
        let mut cleanup = Cleanup::new(acquisition.clone(), Kind::Release);
        self.shared.register(&mut cleanup);
        self.park_cleanup(cleanup, Time::after(MAX_PARKED_TIME))
    }

    /// Schedules a fallback for a call that is saving its result. Unless the call cancels it within
    /// `time`, the watchdog saves the result and releases the locks.
    pub(crate) fn park_result(
        &self,
        lease: &Lease,
        saving: Acquisition,
        time: Duration,
    ) -> Option<Parked> {
        self.park_cleanup(
            Cleanup::new(saving, Kind::SaveAndRelease(lease.clone())),
            Time::after(time),
        )
    }

    fn park_cleanup(&self, cleanup: Cleanup, at: Time) -> Option<Parked> {
        let due = self
            .shared
            .add(|schedule| (at, schedule.add(cleanup, at)))
            .ok()?;

        Some(Parked {
            shared: self.shared.clone(),
            due,
        })
    }

    /// Returns whether a call that has ended is still releasing any of `keys`.
    pub(crate) fn is_releasing(&self, keys: &Keys) -> bool {
        self.shared.pending.has(keys)
    }

    /// Waits until the calls that have ended so far have released the request's keys.
    ///
    /// The wait has a timeout, which allows for one attempt by the releasing call and one by the
    /// watchdog.
    pub(crate) async fn released(&self, request: &Request) {
        let time = MAX_PARKED_TIME.saturating_add(request.settings.command_timeout);
        if let Ok(ended) = self.timeout(time, self.shared.pending.released(&request.keys)) {
            // If this times out, the call sends its request anyway.
            let _ = ended.await;
        }
    }

    /// Schedules the release of locks that are held, or that an unanswered request may have set.
    pub(crate) fn release(&self, acquisition: Acquisition) {
        self.shared
            .release(Cleanup::new(acquisition, Kind::Release), Time::now());
    }

    /// Schedules a cleanup that saves a finished call's result and then releases its locks. The
    /// lease is renewed until then.
    pub(crate) fn save_and_release(
        &self,
        lease: &Lease,
        saving: Acquisition,
        parked: Option<Parked>,
    ) {
        // Until the result is saved, later calls in this process replay it from `unsaved`.
        self.unsaved.add(&saving);

        match parked {
            // Dropping a parked cleanup makes it due immediately, unless it is already running.
            Some(parked) => drop(parked),
            None => self.shared.release(
                Cleanup::new(saving, Kind::SaveAndRelease(lease.clone())),
                Time::now(),
            ),
        }
    }

    /// Counts a release as in flight until the returned value is dropped. This makes
    /// [`idle`](Self::idle) wait for work that has to happen before a release.
    pub(crate) fn expect_release(&self) -> impl Send + use<> {
        struct Expected(Arc<Shared>);

        impl Drop for Expected {
            fn drop(&mut self) {
                let mut state = self.0.lock();
                state.releasing -= 1;
                let may_exit = state.ending;
                drop(state);

                if may_exit {
                    self.0.wake.notify_one();
                }
                self.0.cleanup_ended.notify_waiters();
            }
        }

        self.shared.lock().releasing += 1;
        Expected(self.shared.clone())
    }

    /// Like [`expect_release`](Self::expect_release), for distlock's own last steps under the locks
    /// of `request`. The next local call on those keys waits for these steps and for the release.
    pub(crate) fn begin_release(&self, request: &Arc<Request>) -> impl Send + use<> {
        let pending = self.shared.pending.begin(request.clone());
        (pending, self.expect_release())
    }

    /// Schedules another release of these locks, because a request that is still in flight could
    /// set them again.
    pub(crate) fn release_again(&self, acquisition: Acquisition) {
        let at = Time::after(FIRST_PAUSE);
        self.shared.release(Cleanup::unsettled(acquisition), at);
    }

    /// Starts saving a result without releasing its lock, and delays that lock's release until the
    /// save has ended. The returned channel closes at that point, but needn't be awaited.
    pub(crate) fn save_while_held(
        &self,
        lease: &Lease,
        result: Arc<CallResult>,
    ) -> oneshot::Receiver<()> {
        let root = lease.root_of(&result.key).clone();
        let acquisition = root.acquisition().saving(Some(result));
        self.unsaved.add(&acquisition);

        // Tuple fields are dropped in order, so a shutdown also waits for any release that dropping
        // the retention schedules.
        let (sender, ended) = oneshot::channel();
        let until_saved = (root.retain_for_save(), sender, self.expect_release());

        let shared = self.shared.clone();
        let saving = async move {
            // Mark the lease as lost while it is still retained, so that it isn't handed over.
            if SaveTask::run(&shared, &acquisition).await == Fate::Superseded {
                root.lose(LostReason::Gone, 0);
            }
            drop((acquisition, until_saved));
        };

        // The watchdog must be running, because no lock can be acquired without it.
        if let Ok(runtime) = &self.runtime {
            task::spawn_on(runtime, saving);
        }
        ended
    }

    /// Notifies all holders that a shutdown has started. From now on, a result that the store
    /// rejects is abandoned immediately, because the process may not live for another `ttl`.
    pub(crate) fn begin_shutdown(&self) {
        let held = self.shared.lock().schedule.begin_shutdown();
        for lease in held {
            lease.0.lost.notify_waiters();
        }
    }

    /// Marks all watched leases as lost, and returns them.
    pub(crate) fn lose_all(&self, reason: LostReason) -> Vec<Lease> {
        let held = self.shared.lock().schedule.take_all();
        for lease in &held {
            lease.lose(reason, 0);
        }
        held
    }

    /// Waits until no cleanup is in flight or urgent. Doesn't wait for the retries that guard
    /// against delayed requests.
    pub(crate) async fn idle(&self) {
        when(&self.shared.cleanup_ended, || {
            self.shared.lock().is_idle().then_some(())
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

/// A scheduled cleanup that the caller can still cancel.
///
/// The watchdog releases the locks when the cleanup becomes due, or immediately if this value is
/// dropped. This prevents a caller whose runtime is blocked from locking everybody else out.
pub(crate) struct Parked {
    shared: Arc<Shared>,
    due: Due,
}

impl Parked {
    /// Cancels the cleanup and returns its locks. Returns `None` if the watchdog has already
    /// started to release them.
    pub(crate) fn take(self) -> Option<Acquisition> {
        // Use two statements so that the cleanup is dropped after the mutex is unlocked, because
        // dropping it may wake callers.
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
