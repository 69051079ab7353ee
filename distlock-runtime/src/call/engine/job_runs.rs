//! Keeps a shutdown from cutting a job's run short unnoticed.
//!
//! A run that is told to stop may leave out the rest of its work and still return `Ok`. Every way
//! of telling it therefore sets a flag on the lease of the job's lock, and `jobs` treats a run with
//! that flag as interrupted. The run is found in these ways:
//!
//! - The job's task and its `Lease::spawn_blocking` closures have the job's lease among their
//!   frames. This covers `ShuttingDown` errors, and any lease that they check.
//! - Any other task or thread is only connected to the run by a lease. That is either the job's own
//!   lease, one that is nested in it, or one that the run has acquired.

use super::Engine;
use crate::LockError;
use crate::call::nested::frames;
use crate::lease::Lease;
use crate::types::options::Origin;

/// # Graceful shutdown
impl Lease {
    /// Waits until it is time for your work to stop.
    ///
    /// The future completes when the lock manager starts to
    /// [shut down](crate::LockManager::shutdown), or when the lock is lost or released.
    ///
    /// During a shutdown, the lock stays held until your work returns or the shutdown's deadline
    /// passes, which gives you time to clean up.
    ///
    /// If this future tells a scheduled job to stop, the run is treated as interrupted even if it
    /// returns `Ok`, and another replica repeats it.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. You can drop the future and call the method again.
    pub async fn stopping(&self) {
        self.until_stop().await;
        self.tell_its_runs();
    }

    /// Returns `true` if [`stopping`](Self::stopping) would complete immediately.
    ///
    /// For a scheduled job, `true` has the same effect as the completion of that future.
    pub fn is_stopping(&self) -> bool {
        let must_stop = self.must_stop();
        if must_stop {
            self.tell_its_runs();
        }
        must_stop
    }

    /// Records that the holder of this lease has been told to stop.
    fn tell_its_runs(&self) {
        for lease in self.with_outer() {
            if let Some(job) = is_job(lease).then_some(lease).or(lease.job()) {
                tell(job);
            }
        }
        tell_calling_run();
    }
}

/// Records that the caller is being told about a shutdown, if it is a job's run.
pub(super) fn tell_calling_run() {
    if let Some(job) = calling_job() {
        tell(&job);
    }
}

/// Connects a new lease to the job's run that has acquired it, if there is one.
pub(in crate::call) fn adopt(lease: &Lease) {
    if let Some(job) = calling_job() {
        lease.set_job(job);
    }
}

/// Fails if a job is about to start an at-most-once function that the deadline of a shutdown might
/// interrupt. `own` is the lease of that function's call, once it has one.
///
/// A call inside another locked function is never rejected, because an error could leave that
/// function's work half done.
pub(in crate::call) fn ensure_time_to_finish(own: Option<&Lease>) -> Result<(), LockError> {
    if !frames::in_background() {
        return Ok(());
    }

    // The other attributes of the same function aren't its callers.
    let mut own_leases = own.map_or_default(Lease::stacked);
    own_leases.extend(own.cloned());
    let is_caller = |lease: &Lease| !own_leases.iter().any(|own| own.is(lease));

    let caller = frames::leases().into_iter().rfind(is_caller);
    if let Some(job) = caller.filter(is_job)
        && Engine::of(job.request()).is_some_and(|engine| engine.is_late_in_shutdown())
    {
        tell(&job);
        return Err(LockError::ShuttingDown);
    }
    Ok(())
}

/// Sets the flag on a job's lease, unless the run has no reason to stop. For example, it may only
/// have found out that another lock was released.
fn tell(job: &Lease) {
    // A shutdown begins a moment before it reaches each lease.
    if job.must_stop() || Engine::of(job.request()).is_some_and(|engine| engine.is_closing()) {
        job.note_told_to_stop();
    }
}

fn calling_job() -> Option<Lease> {
    if !frames::in_background() {
        return None;
    }
    frames::leases().into_iter().rfind(is_job)
}

fn is_job(lease: &Lease) -> bool {
    lease.settings().origin == Origin::Job
}
