//! The functions and types that the generated code of `#[scheduled]` uses.

use std::fmt::Display;
use std::time::Duration;

use super::Call;
use crate::manager::scope;
use crate::{JobRun, LockError, LockRequest, Schedule, events};

/// A return type that a scheduled function may have.
#[diagnostic::on_unimplemented(
    message = "a scheduled function can't return `{Self}`",
    label = "return `()` or `Result<(), E>`",
    note = "to use a value, store or send it in the function"
)]
pub trait JobOutput {
    /// Converts the return value of one run to its outcome.
    ///
    /// # Errors
    ///
    /// The text of the function's error.
    fn of_run(self) -> Result<(), String>;

    /// Creates the function's return value for when its schedule has ended.
    fn at_end(ended: Result<(), LockError>) -> Self;
}

impl JobOutput for () {
    fn of_run(self) -> Result<(), String> {
        Ok(())
    }

    fn at_end(_: Result<(), LockError>) {}
}

/// The error that a scheduled function may return.
#[diagnostic::on_unimplemented(
    message = "a scheduled function returns a `LockError` if its schedule can't start, and \
               `{Self}` can't be made of one",
    label = "its error needs `Display` and `From<LockError>`",
    note = "return `Result<(), Box<dyn std::error::Error + Send + Sync>>`, or an error of your own \
            with `#[from] distlock::LockError`"
)]
pub trait JobError: Display {
    /// Converts the reason why the schedule can't start.
    fn not_started(error: LockError) -> Self;
}

#[diagnostic::do_not_recommend]
impl<E: Display + From<LockError>> JobError for E {
    fn not_started(error: LockError) -> E {
        error.into()
    }
}

impl<E: JobError> JobOutput for Result<(), E> {
    fn of_run(self) -> Result<(), String> {
        self.map_err(|error| format!("{error:#}"))
    }

    fn at_end(ended: Result<(), LockError>) -> Self {
        ended.map_err(E::not_started)
    }
}

/// The methods of a [`JobOutput`] as function pointers. With the bound on `schedule` itself, the
/// compiler would report a wrong type twice.
#[derive(Debug)]
pub struct JobFunctions<T> {
    of_run: fn(T) -> Result<(), String>,
    at_end: fn(Result<(), LockError>) -> T,
}

/// Checks the return type.
#[must_use]
pub fn job_functions<T: JobOutput>() -> JobFunctions<T> {
    JobFunctions {
        of_run: T::of_run,
        at_end: T::at_end,
    }
}

/// An argument of one run. It isn't `Copy`, so a block without `move` owns it, and can still borrow
/// `self`.
#[derive(Debug)]
pub struct Owned<T>(pub T);

/// An argument that a scheduled function may have.
#[diagnostic::on_unimplemented(
    message = "each run of a scheduled function gets a clone of its arguments, and `{Self}` isn't \
               `Clone`",
    note = "put it into an `Arc`, or pass a reference"
)]
pub trait JobArgument {
    /// Clones the argument for one run.
    #[must_use]
    fn for_run(&self) -> Self;
}

#[diagnostic::do_not_recommend]
impl<T: Clone> JobArgument for T {
    fn for_run(&self) -> T {
        self.clone()
    }
}

impl<T> Owned<T> {
    /// Clones an argument.
    pub fn clone_of(argument: &mut T) -> Owned<T>
    where
        T: JobArgument,
    {
        Owned(T::for_run(argument))
    }

    /// Unwraps the argument, which moves it into the block.
    pub fn take(self) -> T {
        self.0
    }
}

/// Returns `Schedule::every` in a `Result`, to match the return type of `Schedule::cron`.
///
/// # Errors
///
/// None.
#[allow(clippy::unnecessary_wraps)]
pub fn every(period: Duration) -> Result<Schedule, LockError> {
    Ok(Schedule::every(period))
}

/// Runs the body at each due time. An error is also logged, because a job's task is rarely awaited.
pub async fn schedule<F: Future>(
    Call {
        manager,
        keys,
        options,
        site,
        ..
    }: Call,
    schedule: Result<Schedule, LockError>,
    JobFunctions { of_run, at_end }: JobFunctions<F::Output>,
    mut body: impl FnMut(JobRun) -> F,
) -> F::Output {
    let job = async {
        let engine = scope::engine_for(manager)?;
        let keys = vec![keys?.first().to_string()];
        let work = |run| {
            let body = body(run);
            async move { of_run(body.await) }
        };
        LockRequest {
            engine,
            keys,
            options,
        }
        .schedule(schedule?, work)
        .await
    };
    let ended = job.await;
    match &ended {
        // `not_run` would only warn, because an ordinary call's option may come from an end user.
        Err(error @ LockError::InvalidOption { .. }) => {
            tracing::error!(
                target: "distlock",
                function = site.function,
                %error,
                "job can't be scheduled"
            );
        }
        Err(error) => events::not_run(Some(site.function), error),
        Ok(()) => {}
    }
    at_end(ended)
}
