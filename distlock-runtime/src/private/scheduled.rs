//! What the expansion of `scheduled` calls.

use std::fmt::Display;
use std::time::Duration;

use super::Call;
use crate::manager::scope;
use crate::{JobRun, LockError, LockRequest, Schedule, events};

/// What a scheduled function may return.
#[diagnostic::on_unimplemented(
    message = "a scheduled function can't return `{Self}`",
    label = "return `()` or `Result<(), E>`",
    note = "`E` needs `Display` for the log, and `From<distlock::LockError>` for a schedule that can't start"
)]
pub trait JobOutput {
    /// The outcome of one run.
    ///
    /// # Errors
    ///
    /// The text of the function's error.
    fn of_run(self) -> Result<(), String>;

    /// What the function returns when its schedule has ended.
    fn at_end(ended: Result<(), LockError>) -> Self;
}

impl JobOutput for () {
    fn of_run(self) -> Result<(), String> {
        Ok(())
    }

    fn at_end(_: Result<(), LockError>) {}
}

impl<E: Display + From<LockError>> JobOutput for Result<(), E> {
    fn of_run(self) -> Result<(), String> {
        self.map_err(|error| format!("{error:#}"))
    }

    fn at_end(ended: Result<(), LockError>) -> Self {
        ended.map_err(E::from)
    }
}

/// The functions of a [`JobOutput`]. With the bound on `schedule` itself, the compiler would report a wrong type twice.
#[derive(Debug)]
pub struct JobFunctions<T> {
    of_run: fn(T) -> Result<(), String>,
    at_end: fn(Result<(), LockError>) -> T,
}

/// Checks the return type.
#[must_use]
pub fn job_functions<T: JobOutput>() -> JobFunctions<T> {
    JobFunctions { of_run: T::of_run, at_end: T::at_end }
}

/// An argument of one run. It isn't `Copy`, so a block without `move` owns it, and can still borrow `self`.
#[derive(Debug)]
pub struct Owned<T>(pub T);

impl<T: Clone> Owned<T> {
    /// Clones an argument.
    pub fn clone_of(argument: &T) -> Owned<T> {
        Owned(argument.clone())
    }

    /// Moves it into the block.
    pub fn take(self) -> T {
        self.0
    }
}

/// Has the type of `Schedule::cron`.
///
/// # Errors
///
/// None.
#[allow(clippy::unnecessary_wraps)]
pub fn every(period: Duration) -> Result<Schedule, LockError> {
    Ok(Schedule::every(period))
}

/// Runs the body at each due time. An error is logged, too, because few await the task.
pub async fn schedule<F: Future>(
    Call { manager, keys, options, site, .. }: Call,
    schedule: Result<Schedule, LockError>,
    JobFunctions { of_run, at_end }: JobFunctions<F::Output>,
    mut body: impl FnMut(JobRun) -> F,
) -> F::Output {
    let job = async {
        let engine = manager.map_or_else(scope::manager, Ok)?.engine;
        let keys = vec![keys?.first().to_string()];
        let work = |run| {
            let body = body(run);
            async move { of_run(body.await) }
        };
        LockRequest { engine, keys, options }.schedule(schedule?, work).await
    };
    at_end(job.await.inspect_err(|error| events::not_run(Some(site.function), error)))
}
