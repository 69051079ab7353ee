//! The kinds of problems that need an operator's attention.

use distlock::{JobProblem, JobStatus};

/// A kind of problem. `status` reports the kinds in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Problem {
    InDoubt,
    Hanging,
    Overdue,
    Failed,
    Unreadable,
    /// A lock is older than `--held-over`.
    LongHold,
}

impl Problem {
    pub(crate) fn of_job(job: &JobStatus) -> Option<Problem> {
        job.problem.map(|problem| match problem {
            JobProblem::Hanging => Problem::Hanging,
            JobProblem::Failed => Problem::Failed,
            JobProblem::Unreadable => Problem::Unreadable,
            _ => Problem::Overdue,
        })
    }

    /// Returns the name that appears in the output. Scripts rely on these names, so they must not
    /// change.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Problem::InDoubt => "in doubt",
            Problem::Hanging => "hangs",
            Problem::Overdue => "overdue",
            Problem::Failed => "failed",
            Problem::Unreadable => "unreadable",
            Problem::LongHold => "long hold",
        }
    }
}
