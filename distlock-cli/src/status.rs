//! The `status` subcommand without a key, which shows what needs attention on a single screen.
//!
//! This subcommand only reads from the store.

mod holds;
mod text;

use std::time::Duration;

use distlock::{Doubt, JobStatus, LockError, LockManager, LockStatus};
use serde_json::{Value, json};

use self::holds::Holds;
use crate::failure::{Failure, NEGATIVE, Outcome};
use crate::problem::Problem;
use crate::target::Target;
use crate::{jobs, locks};

/// A snapshot of the store's locks, in-doubt keys and jobs.
#[derive(Default)]
struct Overview {
    holds: Holds,
    /// The in-doubt keys, oldest first.
    doubts: Vec<Doubt>,
    /// Sorted by key.
    jobs: Vec<JobStatus>,
}

/// Prints the overview. The exit code is [`NEGATIVE`] if something needs an operator's attention.
///
/// A lock needs attention only if it has been held for longer than `held_over`.
pub(crate) async fn status(target: &Target, held_over: Option<Duration>) -> Outcome {
    let overview = Overview::read(&target.locks, held_over).await?;
    let text = || text::overview(target, &overview);
    target.output.print(|| overview.to_json(target), text)?;

    Ok(if overview.problems().count() == 0 {
        0
    } else {
        NEGATIVE
    })
}

impl Overview {
    async fn read(locks: &LockManager, held_over: Option<Duration>) -> Result<Overview, Failure> {
        let mut overview = Overview::default();
        overview.holds.limit = held_over;

        let records = async {
            if locks::saves_results(locks) {
                tokio::join!(locks.doubts(""), locks.jobs(""))
            } else {
                (Ok(Vec::new()), Ok(Vec::new()))
            }
        };

        // Run the listings concurrently, so that they share a single scan on Redis.
        let ((doubts, jobs), possible_runs) = tokio::join!(records, overview.count_locks(locks));
        overview.doubts = doubts?;
        overview.jobs = jobs?;

        for lock in possible_runs? {
            if !overview.is_lock_of_run(&lock.key) {
                overview.holds.add(&lock);
            }
        }
        overview.holds.keys_over_limit.sort_unstable();
        Ok(overview)
    }

    /// Counts the held locks, except those whose keys look like `<job>@<due time>`. Returns those
    /// locks so that the caller can check whether they really belong to a job.
    async fn count_locks(&mut self, locks: &LockManager) -> Result<Vec<LockStatus>, LockError> {
        let mut possible_runs = Vec::new();
        let mut list = locks.list("");
        while let Some(lock) = list.next_lock().await? {
            if job_of_run(&lock.key).is_some() {
                possible_runs.push(lock);
            } else {
                self.holds.add(&lock);
            }
        }
        Ok(possible_runs)
    }

    /// Returns whether `key` is `<job>@<due time>` for a known job. A running job locks such a key
    /// in addition to the job's own key.
    fn is_lock_of_run(&self, key: &str) -> bool {
        job_of_run(key).is_some_and(|job| {
            let find = |known: &JobStatus| known.key.as_str().cmp(job);
            self.jobs.binary_search_by(find).is_ok()
        })
    }

    /// Returns each key that needs an operator's attention, with the kind of its problem.
    fn problems(&self) -> impl Iterator<Item = (&str, Problem)> {
        let doubts = self
            .doubts
            .iter()
            .map(|doubt| (&*doubt.key, Problem::InDoubt));
        let jobs = self
            .jobs
            .iter()
            .filter_map(|job| Some((&*job.key, Problem::of_job(job)?)));
        let holds = self.holds.keys_over_limit.iter();
        doubts
            .chain(jobs)
            .chain(holds.map(|key| (&**key, Problem::LongHold)))
    }

    fn to_json(&self, target: &Target) -> Value {
        let problems = self
            .problems()
            .map(|(key, problem)| json!({ "key": key, "problem": problem.name() }));
        json!({
            "store": target.to_json(),
            "ok": self.problems().count() == 0,
            "problems": problems.collect::<Value>(),
            "locks": {
                "held": self.holds.longest.count,
                "with_waiters": self.holds.contended.count,
                "longest": self.holds.longest.top.iter().map(locks::json::status).collect::<Value>(),
            },
            "doubts": self.doubts.iter().map(locks::json::doubt).collect::<Value>(),
            "jobs": self.jobs.iter().map(jobs::json::job).collect::<Value>(),
        })
    }
}

/// Extracts `<job>` from a key of the form `<job>@<due time>`.
fn job_of_run(key: &str) -> Option<&str> {
    let (job, due) = key.rsplit_once('@')?;
    let is_time = due
        .bytes()
        .all(|byte| byte.is_ascii_digit() || byte == b'/');
    is_time.then_some(job)
}
