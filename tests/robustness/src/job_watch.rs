//! Monitors the job with `LockManager::job_status`, as an operator would.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use distlock::{JobOutcome, JobRunStatus, LockManager};
use tokio::time::{sleep, timeout};

use crate::client::job::JOB;
use crate::client::ttl;
use crate::scale::scaled;
use crate::timestamp::Timestamp;
use crate::world::World;

/// The polling interval. The job's history covers at least ten seconds, so no entries are missed.
const PAUSE: Duration = Duration::from_millis(500);

/// How long the job may take to start making progress again after the last fault. A scheduler backs
/// off for 10 s when the store rejects a request, and waits 6 s after a run that was scheduled by a
/// client with a wrong clock.
const RECOVERY: Duration = Duration::from_secs(30);

/// Polls the job's history and logs it to the journal.
pub(crate) struct JobWatcher<'a> {
    world: &'a World,
    locks: Option<LockManager>,
    /// The history entries from the previous poll, formatted as journal lines. Used to detect new
    /// entries.
    known: BTreeSet<String>,
}

impl JobWatcher<'_> {
    pub(crate) fn new(world: &World) -> JobWatcher<'_> {
        JobWatcher {
            world,
            locks: None,
            known: BTreeSet::new(),
        }
    }

    /// Polls the job's history forever.
    pub(crate) async fn watch(&mut self) {
        loop {
            self.read().await;
            sleep(PAUSE).await;
        }
    }

    /// Waits until a run scheduled after `since` has either succeeded or been skipped, and returns
    /// an error message on timeout. Skipped runs count as progress because the job's interval is
    /// fixed regardless of the time scale, so a slow store may cause every run to be skipped.
    pub(crate) async fn wait_for_progress(&mut self, since: SystemTime) -> Option<String> {
        if !self.world.topology.has_results() {
            return None;
        }
        let is_recent = |run: &JobRunStatus| {
            matches!(run.outcome, JobOutcome::Succeeded | JobOutcome::Skipped)
                && (since..SystemTime::now()).contains(&run.due)
        };
        let end = async {
            while !self.read().await.iter().any(is_recent) {
                // Resume the job, because a client whose clock was ahead may have paused it for an
                // hour.
                if let Some(locks) = &self.locks {
                    let _ = locks.resume_job(JOB).await;
                }
                sleep(PAUSE).await;
            }
        };
        let limit = RECOVERY + scaled(5 * PAUSE);
        let is_late = timeout(limit, end).await.is_err();
        is_late.then(|| format!("no due time of the job has ended within {limit:?}"))
    }

    /// Reads the history once more, after the clients have stopped.
    pub(crate) async fn finish(mut self) {
        self.read().await;
    }

    /// Reads the history of scheduled runs, ignoring manually triggered ones, and logs any new
    /// entries to the journal. Returns an empty list if the store is unreachable or has no record
    /// of the job.
    async fn read(&mut self) -> Vec<JobRunStatus> {
        let (sent, time) = (Timestamp::now(), seconds(SystemTime::now()));
        let Some(mut history) = self.history().await else {
            return Vec::new();
        };
        history.retain(|run| !run.is_triggered);
        let line = |run: &JobRunStatus| {
            let outcome = run.outcome.as_str();
            format!("entry {outcome} {} {}", seconds(run.due), run.count)
        };
        let lines: BTreeSet<_> = history.iter().map(line).collect();
        let (journal, at) = (&self.world.journal, Timestamp::now());
        journal.note_at(at, "-", &format!("history {sent} {time}"));
        for line in lines.difference(&self.known) {
            journal.note_at(at, "-", line);
        }
        self.known = lines;
        history
    }

    async fn history(&mut self) -> Option<Vec<JobRunStatus>> {
        if self.locks.is_none() && self.world.topology.has_results() {
            let builder = LockManager::builder().url(self.world.url(&[]));
            self.locks = builder.ttl(ttl()).build().await.ok();
        }
        Some(self.locks.as_ref()?.job_status(JOB).await.ok()??.history)
    }
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}
