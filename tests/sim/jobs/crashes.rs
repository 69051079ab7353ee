//! Tests that a job survives a crash at each step of a run, a trigger or a pause. A step is one
//! poll of a task.

use super::*;

const EVERY: Duration = Duration::from_mins(10);

/// Runs `script` with a crash after 1, 2, 3, ... task polls, until the process under test finishes
/// its work without crashing. The script returns whether that process crashed.
fn at_each_step(script: impl AsyncFn(&World, u64) -> bool) {
    let has_crashed = move |steps: &u64| {
        run(*steps, async || {
            let world = World::new();
            let has_crashed = script(&world, *steps).await;
            world.check(*steps).await;
            has_crashed
        })
    };
    let crashes = (1..1_000).take_while(has_crashed).count();
    assert!((2..999).contains(&crashes), "{crashes} steps");
}

impl World {
    async fn add_replica(&self, name: usize) -> Replica {
        self.join(name, Schedule::every(EVERY), SECOND).await
    }

    /// Asserts that the runs are in order and don't overlap, that each scheduled run has exactly
    /// one final outcome, and that the history records every start.
    async fn check(&self, steps: u64) {
        let (runs, status) = (self.runs(), self.status().await);
        let context = format!("after {steps} steps: {runs:#?} {status:#?}");
        assert!(
            status.running.is_none() && status.queued.is_none(),
            "{context}"
        );
        for pair in runs.windows(2) {
            assert!(pair[0].last_step <= pair[1].start, "an overlap {context}");
            assert!(pair[0].due <= pair[1].due, "a wrong order {context}");
        }
        for run in &runs {
            let starts = runs.iter().filter(|other| other.due == run.due).count();
            let count = |outcome| {
                let own = |entry: &&JobRunStatus| since_beginning(entry.due) == run.due;
                let entries = status.history.iter().filter(own);
                entries.filter(|entry| entry.outcome == outcome).count()
            };
            assert_eq!(count(Succeeded) + count(Skipped), 1, "{context}");
            assert!(starts <= count(Succeeded) + count(Interrupted), "{context}");
            assert!(count(Interrupted) <= 1, "{context}");
        }
    }

    /// Runs `command` in a process that crashes after `steps` task polls. Returns whether the
    /// process crashed before the command finished.
    async fn crash_during<F>(&self, steps: u64, command: impl FnOnce(LockManager) -> F) -> bool
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let Replica { process, locks } = self.process(9, 0).await;
        process.crash_after(steps);
        let ended = tokio::time::timeout(MINUTE, process.spawn(command(locks)));
        ended.await.is_err()
    }
}

#[test]
fn a_job_survives_a_crash_at_any_point_in_a_run() {
    // The replacement replica starts either immediately or only after the next run is due.
    for back in [EVERY + 5 * SECOND, 2 * EVERY + MINUTE] {
        at_each_step(async |world, steps| {
            let victim = world.add_replica(0).await;
            until(EVERY.saturating_sub(SECOND)).await;
            victim.process.crash_after(steps);
            until(EVERY + 5 * SECOND).await;
            let has_crashed = victim.process.has_crashed();
            victim.process.crash();
            until(back).await;
            world.add_replica(1).await;
            let mut dues = world.dues_at(35).await;
            dues.dedup();
            // If the crashed replica never started the run, that run is skipped once the next one
            // is due.
            let is_missed = back > 2 * EVERY && world.history().await[0] == (10, Skipped);
            assert_eq!(
                dues,
                [10, 20, 30][usize::from(is_missed)..],
                "after {steps} steps"
            );
            has_crashed
        });
    }
}

#[test]
fn a_job_survives_a_crash_at_any_point_in_a_triggered_run() {
    at_each_step(async |world, steps| {
        let victim = world.add_replica(0).await;
        until(90 * SECOND).await;
        victim.process.crash_after(steps);
        let trigger = async |locks: LockManager| locks.trigger_job("job").await?.wait().await;
        let successor = async {
            sleep(5 * SECOND).await;
            world.add_replica(1).await;
            victim.process.has_crashed()
        };
        let (run, has_crashed) = tokio::join!(world.operate(trigger), successor);
        let mut dues = world.dues_at(15).await;
        dues.dedup();
        // The trigger is withdrawn if the replica crashed after acquiring the lock, but before
        // recording the start of the run.
        match run {
            Ok(run) => assert_eq!((run.outcome, dues), (Succeeded, vec![1, 10]), "{steps}"),
            Err(LockError::NoReplica { .. }) => assert_eq!(dues, [10], "after {steps} steps"),
            Err(error) => panic!("after {steps} steps: {error}"),
        }
        has_crashed
    });
}

#[test]
fn a_job_survives_a_crash_while_it_is_being_triggered() {
    at_each_step(async |world, steps| {
        world.add_replica(0).await;
        until(MINUTE).await;
        let trigger = async |locks: LockManager| locks.trigger_job("job").await.unwrap();
        let has_crashed = world.crash_during(steps, trigger).await;
        // The triggered run must start promptly or not at all. The operator's process may crash
        // before it has announced the trigger to the replicas. In that case, the triggered run must
        // not start later, when the next scheduled run is due.
        let dues = world.dues_at(15).await;
        assert!(
            dues == [1, 10] || has_crashed && dues == [10],
            "{steps}: {dues:?}"
        );
        assert!(
            world
                .runs()
                .iter()
                .all(|run| run.start < run.due + 5 * SECOND)
        );
        has_crashed
    });
}

#[test]
fn a_job_survives_a_crash_while_it_is_being_paused() {
    at_each_step(async |world, steps| {
        world.add_replica(0).await;
        // Pause the job just as a run starts, so that the pause command and the run write to the
        // job's state concurrently.
        until(EVERY).await;
        let pause = async |locks: LockManager| locks.pause_job("job", None).await.unwrap();
        let has_crashed = world.crash_during(steps, pause).await;
        let is_paused = world.status().await.pause.is_some();
        assert!(is_paused || has_crashed);
        assert_eq!(world.dues_at(25).await.contains(&20), !is_paused);
        has_crashed
    });
}

#[test]
fn a_paused_job_survives_a_crash_while_it_skips_a_run() {
    at_each_step(async |world, steps| {
        let victim = world.add_replica(0).await;
        until(MINUTE).await;
        world.pause(Some(EVERY)).await;
        until(EVERY.saturating_sub(SECOND)).await;
        victim.process.crash_after(steps);
        until(EVERY + 2 * MINUTE.saturating_sub(10 * SECOND)).await;
        let has_crashed = victim.process.has_crashed();
        world.add_replica(1).await;
        assert_eq!(world.dues_at(25).await, [20], "after {steps} steps");
        assert_eq!(world.history().await, [(10, Skipped), (20, Succeeded)]);
        has_crashed
    });
}
