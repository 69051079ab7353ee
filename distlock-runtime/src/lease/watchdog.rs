//! The handle to the watchdog, which renews leases, reports lost locks, and takes over the tokens that
//! their owners have left behind. Its event loop is in `thread.rs`.
//!
//! The watchdog has its own thread and runtime, and with most stores, its own connections. Renewals
//! therefore continue even if the application blocks, starves or shuts down its runtime.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Timeout;

use super::owner::PATIENCE;
use super::state::{Action, Event};
use super::tokens::Tokens;
use super::{Lease, deadline, save_task, thread};
use crate::LockError;
use crate::admission::Admission;
use crate::base::clock::{MAX_TIMER, Time};
use crate::base::process::Process;
use crate::base::task;
use crate::request::{CallResult, Request};
use crate::store::{Store, StoreError};

/// A handle to a lock manager's watchdog. After the handle is dropped, the thread exits as soon as it
/// has no work left.
pub(crate) struct Watchdog {
    pub(crate) tokens: Arc<Tokens>,
    /// The process that started the thread. A forked child has no watchdog thread.
    process: Process,
    /// The watchdog's runtime, or the error that prevented its thread from starting.
    runtime: io::Result<Handle>,
}

impl Watchdog {
    /// Starts the thread. If that fails, [`ensure_running`](Self::ensure_running) returns the error
    /// before any lock is acquired.
    pub(crate) fn start(store: Arc<dyn Store>, admission: Arc<Admission>) -> Watchdog {
        let tokens = Arc::new(Tokens::new(store, admission));
        let process = Process::current();
        let runtime = if process.detects_forks() {
            task::start(task::WATCHDOG, thread::work(tokens.clone()))
        } else {
            Err(io::ErrorKind::OutOfMemory.into())
        };

        if let Ok(runtime) = &runtime {
            tokens.admission.run_on(runtime);
        }

        Watchdog {
            tokens,
            process,
            runtime,
        }
    }

    pub(crate) fn admission(&self) -> &Arc<Admission> {
        &self.tokens.admission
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

    /// Restarts a lease's `max_hold` from now, unless the lease is already over.
    #[cfg(feature = "idempotent")]
    pub(crate) fn restart_hold(&self, lease: &Lease) {
        let now = Time::now();
        self.tokens.of(lease).update(|entry| {
            if let Some(renewal) = entry.renewal_of(lease)
                && let restarted = renewal.held_from(now, lease.settings())
                && lease.extend(restarted.end(), now)
            {
                lease.set_hold_restarted(now);
                *renewal = restarted;
            }
        });
    }

    /// Stops renewing a lease at `until`, so that its locks expire at most one `ttl` later. This
    /// replaces any earlier limit.
    pub(crate) fn renew_until(&self, lease: &Lease, until: Time) {
        self.tokens.of(lease).update(|entry| {
            if let Some(renewal) = entry.renewal_of(lease) {
                *renewal = renewal.renewed_until(until);
            }
        });
    }

    /// Stops renewing a lease, and moves its deadline to that of a lease of `ttl` that starts now.
    /// `ttl` must be shorter than the rest of the lease.
    pub(crate) fn expire_after(&self, lease: &Lease, ttl: Duration) {
        self.tokens.of(lease).update(|entry| entry.renewal = None);
        let now = Time::now();
        lease.extend(deadline(now, ttl), now);
    }

    /// Retains a lease until `end`. A shutdown can't wait that long, so it lets the call end early, and
    /// the lock then expires at `end`.
    pub(crate) fn retain_until(&self, lease: &Lease, end: Time) {
        let root = lease.root_of(lease.request().keys.first());
        let (token, mut retention) = (self.tokens.of(root), lease.retain());
        if retention.is_none() {
            return;
        }

        token.update(|entry| {
            if entry.state.step(Event::MinHold(end), end) == Action::Continue {
                entry.min_holds.extend(retention.take());
            }
        });
        if self.tokens.is_shutting_down.load(Ordering::SeqCst) {
            token.step(Event::Shutdown);
        }
    }

    /// Starts saving a result, and delays the release of its lock until the save has ended. The
    /// returned channel closes at that point, but needn't be awaited.
    pub(crate) fn save(&self, lease: &Lease, result: Arc<CallResult>) -> oneshot::Receiver<()> {
        let root = lease.root_of(&result.key).clone();
        let locks = root.acquisition().saving(Some(result));
        let (token, retention) = (self.tokens.of(&root), root.retain());
        token.update(|entry| {
            entry.state.step(Event::SaveBegan, Time::now());
            entry.saving.push(locks.clone());
        });

        // The watchdog must be running, because no lock can be acquired without it.
        let (sender, ended) = oneshot::channel();
        if let Ok(runtime) = &self.runtime {
            task::spawn_on(runtime, async move {
                save_task::run(token, root, locks, retention).await;
                drop(sender);
            });
        }
        ended
    }

    /// Records that a call which has ended still has a step to take under the lock of `root`. The next
    /// local call and a shutdown wait until the returned value is dropped, and then for the release.
    pub(crate) fn begin_closing(&self, root: &Lease) -> impl Send + use<> {
        self.tokens.of(root).begin_closing()
    }

    /// Waits until the calls that have ended so far have released the request's keys.
    ///
    /// The wait has a timeout, which allows for one attempt by the releasing call and one by the
    /// watchdog.
    pub(crate) async fn released(&self, request: &Request) {
        let time = PATIENCE.saturating_add(request.settings.command_timeout);
        if let Ok(ended) = self.timeout(time, self.tokens.released(&request.keys)) {
            // If this times out, the call sends its request anyway.
            let _ = ended.await;
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.tokens.close();
    }
}
