//! The subcommand `status` without a key: what needs a person, in one screen. It only reads.

mod text;

use std::time::SystemTime;

use distlock::{Doubt, JobStatus, LockManager, LockStatus};
use serde_json::{Value, json};

use crate::failure::{Failure, NEGATIVE, Outcome};
use crate::target::Target;
use crate::{jobs, locks};

/// The number of locks that the overview keeps.
const LONGEST_HOLDS: usize = 5;

/// What a store has at one moment.
struct Overview {
    /// The number of held locks, and of those that have a waiter.
    held: usize,
    contended: usize,
    /// The locks that have been held for the longest time, in that order.
    longest: Vec<LockStatus>,
    /// The oldest first.
    doubts: Vec<Doubt>,
    /// Sorted by key.
    jobs: Vec<JobStatus>,
}

/// Prints the overview. The exit code is [`NEGATIVE`] if something needs a person.
pub(crate) async fn status(target: &Target) -> Outcome {
    let overview = Overview::read(&target.locks).await?;
    let text = || text::overview(target, &overview);
    target.output.print(|| overview.to_json(target), text)?;

    Ok(if overview.problems().count() == 0 {
        0
    } else {
        NEGATIVE
    })
}

impl Overview {
    async fn read(locks: &LockManager) -> Result<Overview, Failure> {
        let (doubts, jobs) = if locks::saves_results(locks) {
            (locks.doubts("").await?, locks.jobs("").await?)
        } else {
            (Vec::new(), Vec::new())
        };

        let mut overview = Overview {
            held: 0,
            contended: 0,
            longest: Vec::new(),
            doubts,
            jobs,
        };

        // The list may be huge, so only the longest holds are kept.
        let mut list = locks.list("");
        while let Some(lock) = list.next_lock().await? {
            overview.count(lock);
        }
        Ok(overview)
    }

    fn count(&mut self, lock: LockStatus) {
        if self.is_lock_of_run(&lock.key) {
            return;
        }

        self.held += 1;
        self.contended += usize::from(!lock.waiters.is_empty());

        // A lock whose holder hasn't stored its time comes last.
        let order = |lock: &LockStatus| (held_since(lock).is_none(), held_since(lock));
        let place = self
            .longest
            .partition_point(|longer| order(longer) <= order(&lock));
        self.longest.insert(place, lock);
        self.longest.truncate(LONGEST_HOLDS);
    }

    /// Returns whether `key` is `<job>@<due time>`. A run holds that beside the job's own key.
    fn is_lock_of_run(&self, key: &str) -> bool {
        key.rsplit_once('@').is_some_and(|(job, due)| {
            let find = |known: &JobStatus| known.key.as_str().cmp(job);
            due.bytes()
                .all(|byte| byte.is_ascii_digit() || byte == b'/')
                && self.jobs.binary_search_by(find).is_ok()
        })
    }

    /// Returns each key that needs a person, with the kind of its problem.
    fn problems(&self) -> impl Iterator<Item = (&str, &'static str)> {
        let doubts = self.doubts.iter().map(|doubt| (&*doubt.key, "in doubt"));
        let jobs = self
            .jobs
            .iter()
            .filter_map(|job| Some((&*job.key, jobs::text::problem(job)?)));
        doubts.chain(jobs)
    }

    fn to_json(&self, target: &Target) -> Value {
        let problems = self
            .problems()
            .map(|(key, problem)| json!({ "key": key, "problem": problem }));
        json!({
            "store": target.to_json(),
            "ok": self.problems().count() == 0,
            "problems": problems.collect::<Value>(),
            "locks": {
                "held": self.held,
                "with_waiters": self.contended,
                "longest": self.longest.iter().map(locks::json::status).collect::<Value>(),
            },
            "doubts": self.doubts.iter().map(locks::json::doubt).collect::<Value>(),
            "jobs": self.jobs.iter().map(jobs::json::job).collect::<Value>(),
        })
    }
}

/// Returns when the oldest holder of a lock has acquired it.
fn held_since(lock: &LockStatus) -> Option<SystemTime> {
    lock.holders.iter().filter_map(|holder| holder.since).min()
}
