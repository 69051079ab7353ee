//! Tests what happens to a job's run when its process is frozen, crashes or shuts down.

use futures_util::FutureExt;

use super::traps::{hourly, script};
use super::*;
use crate::{LockRequest, OnLost};

impl World {
    /// Starts a replica whose runs take `time`. The `options` function configures the job's lock
    /// request.
    async fn join_with(
        &self,
        options: fn(LockRequest) -> LockRequest,
        schedule: Schedule,
        time: Duration,
    ) -> Replica {
        let replica = self.process(0, 0).await;
        let runs = self.runs.clone();
        let work = move |run| take_steps(runs.clone(), run, 0, time).map(Ok::<_, String>);

        let job = options(replica.locks.lock("job")).schedule(schedule, work);
        replica.process.spawn(async { job.await.unwrap() });
        replica
    }
}

/// Each case freezes the replica 50 ms later than the previous case. A round trip takes 100 ms, so
/// the cases cover every request that is needed to start a run. The job uses `on_lost = finish`, so
/// nothing would stop a run once it had started.
#[test]
fn a_frozen_replica_does_not_start_a_run_after_losing_its_lock() {
    const LATENCY: Duration = Duration::from_millis(50);

    for step in 0..12 {
        run(0, async || {
            let world = World::new();
            world.server.latency.set(LATENCY).unwrap();
            until(59 * MINUTE).await;
            let finishing = |job: LockRequest| job.on_lost(OnLost::Finish);
            let frozen = world.join_with(finishing, hourly(), SECOND).await;

            until(HOUR + step * LATENCY).await;
            frozen.process.freeze(MINUTE);
            world.join(1, hourly(), SECOND).await;

            until(62 * MINUTE).await;
            let runs = world.runs();
            assert_eq!(runs.last().unwrap().replica, 1, "step {step}: {runs:?}");
        });
    }
}

#[test]
fn waiting_for_a_triggered_run_reports_it_as_interrupted_if_the_only_replica_crashes() {
    script(async |world| {
        let replica = world.start_hanging(0, hourly()).await;
        sleep(SECOND).await;

        let waiting = tokio::time::timeout(2 * MINUTE, world.trigger_and_wait());
        let crash = sleep(10 * SECOND).map(|()| replica.process.crash());
        let (run, ()) = tokio::join!(waiting, crash);
        assert_eq!(run.expect("`wait` hangs").unwrap().outcome, Interrupted);
    });
}

/// With this ttl, the crashed run's locks don't expire until more than 30 minutes after the next
/// run is due.
#[test]
fn a_crashed_run_is_retried_even_with_a_long_ttl() {
    run(0, async || {
        let world = World::new();
        let long_ttl = |job: LockRequest| job.ttl(40 * MINUTE);
        let join = || world.join_with(long_ttl, Schedule::every(5 * MINUTE), 10 * SECOND);

        let first = join().await;
        until(5 * MINUTE + SECOND).await;
        first.process.crash();

        until(46 * MINUTE).await;
        join().await;
        assert_eq!(world.dues_at(47).await, [5, 5, 45]);
    });
}

#[test]
fn a_run_that_fails_during_a_shutdown_is_retried() {
    script(async |world| {
        until(59 * MINUTE).await;
        let first = world.process(0, 0).await;
        // The run never looks at its lease, which would be enough to interrupt it.
        let give_up = async |_: JobRun| {
            sleep(90 * SECOND).await;
            Err::<(), _>("the database has been closed")
        };
        let job = first.locks.lock("job").schedule(hourly(), give_up);
        first.process.spawn(job);

        until(61 * MINUTE).await;
        first.shut_down(MINUTE).await;
        world.join(1, hourly(), SECOND).await;

        sleep(MINUTE).await;
        assert_eq!(world.history().await, [(60, Interrupted), (60, Succeeded)]);
    });
}
