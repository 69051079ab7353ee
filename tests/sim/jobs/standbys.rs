//! Tests when a standby takes over as the leader or runs a job, and how it tracks the runs of other
//! replicas without reading the job's state.

use super::traps::{hourly, script};
use super::*;

/// The candidate and start time of each leadership term.
type Terms = Arc<Mutex<Vec<(usize, Duration)>>>;

/// Starts a process that campaigns in a loop, and steps down after leading for `term`.
async fn candidate(world: &World, name: usize, term: Duration, terms: &Terms) -> Replica {
    let replica = world.process(name, 0).await;
    let (locks, terms) = (replica.locks.clone(), terms.clone());
    let task = move |lease: crate::Lease| {
        terms.lock().unwrap().push((name, age()));
        async move { _ = tokio::time::timeout(term, lease.stopping()).await }
    };

    replica
        .process
        .spawn(async move { while locks.lock("leader").lead(&task).await.unwrap().is_some() {} });
    replica
}

#[test]
fn a_standby_takes_over_after_each_shutdown_or_crash() {
    script(async |world| {
        let (terms, mut replicas) = (Terms::default(), Vec::new());
        for name in 0..4 {
            replicas.push(candidate(&world, name, HOUR, &terms).await);
        }
        let leader = || &replicas[terms.lock().unwrap().last().unwrap().0];
        sleep(MINUTE).await;

        for expected in [2, 3] {
            leader().shut_down(SECOND).await;
            sleep(SECOND).await;
            assert_eq!(terms.lock().unwrap().len(), expected);
        }

        // The leader's lease hasn't been renewed yet, so it expires one ttl after the leader's term
        // began.
        leader().process.crash();
        sleep(MINUTE).await;
        let [.., (_, crashed), (_, next)] = terms.lock().unwrap()[..] else {
            panic!("too few terms")
        };
        assert!(
            next.abs_diff(crashed + 30 * SECOND) < SECOND / 5,
            "{crashed:?}, {next:?}"
        );
    });
}

#[test]
fn a_standby_takes_over_when_the_leader_steps_down() {
    script(async |world| {
        let terms = Terms::default();
        for name in 0..2 {
            candidate(&world, name, 5 * SECOND, &terms).await;
        }
        sleep(MINUTE).await;

        let terms = terms.lock().unwrap();
        let alternates = terms.windows(2).all(|pair| pair[0].0 != pair[1].0);
        assert!(terms.len() >= 10 && alternates, "{terms:?}");
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn a_replica_that_never_ran_the_job_restores_its_lost_history() {
    // Take the snapshot either between two runs or during one. From the second run on, the snapshot
    // is newer than any state that the standby has read. The standby can then only detect the data
    // loss by noticing that a run is missing.
    for minute in [70, 61, 130, 121, 241] {
        script(async |world| {
            // Set the first replica's clock ahead, so that it executes every run.
            let job = (hourly(), 2 * MINUTE);
            let runner = world.start(0, 2, job, || Ok(())).await;
            world.join(1, hourly(), 2 * MINUTE).await;

            until(minute * MINUTE).await;
            let snapshot = world.snapshot().await;
            until(250 * MINUTE).await;
            runner.process.crash();
            world.go_back_to(snapshot).await;

            assert_eq!(world.dues_at(305).await, [60, 120, 180, 240, 300]);
            let expected = [60, 120, 180, 240, 300].map(|minute| (minute, Succeeded));
            assert_eq!(world.history().await, expected);
        });
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn other_waiters_for_the_jobs_lock_do_not_starve_its_next_run() {
    script(async |world| {
        for name in 0..2 {
            world
                .join(name, Schedule::every(5 * MINUTE), 6 * MINUTE)
                .await;
        }

        // Start competing callers after the first run has finished. From then on, at least one of
        // them is always waiting for the job's lock.
        until(6 * MINUTE).await;
        for name in 2..5 {
            let Replica { process, locks } = world.process(name, 0).await;
            process.spawn(async move {
                while let Ok(_guard) = locks.lock("job").wait(HOUR).acquire().await {
                    sleep(SECOND / 5).await;
                }
            });
        }
        assert_eq!(world.dues_at(16).await, [5, 10]);
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn continuous_readers_do_not_starve_a_job_after_an_interrupted_run() {
    script(async |world| {
        let job = || (Schedule::every(5 * MINUTE), MINUTE);
        let first = world.start(0, 0, job(), || Ok(())).await;
        until(5 * MINUTE + 10 * SECOND).await;
        first.shut_down(Duration::ZERO).await;

        // Start overlapping readers, so that the job's lock is never free unless a writer queues
        // for it.
        until(9 * MINUTE).await;
        for name in 2..5 {
            let Replica { process, locks } = world.process(name, 0).await;
            process.spawn(async move {
                let read = || locks.lock("job").mode(crate::Mode::Read).wait(HOUR);
                while let Ok(_guard) = read().acquire().await {
                    sleep(3 * SECOND).await;
                }
            });
            sleep(SECOND).await;
        }

        until(11 * MINUTE).await;
        world.start(1, 0, job(), || Ok(())).await;
        assert_eq!(world.dues_at(16).await, [5, 5, 10, 15]);
    });
}

#[test]
fn a_waiting_standby_becomes_leader_even_if_the_old_leader_restarts_immediately() {
    for has_crashed in [false, true] {
        script(async |world| {
            let terms = Terms::default();
            let leader = candidate(&world, 0, HOUR, &terms).await;
            sleep(2 * SECOND).await;
            candidate(&world, 1, HOUR, &terms).await;
            sleep(5 * SECOND).await;

            if has_crashed {
                leader.process.crash();
            } else {
                leader.shut_down(SECOND).await;
            }
            sleep(SECOND / 10).await;
            candidate(&world, 2, HOUR, &terms).await;
            sleep(MINUTE).await;

            let leaders: Vec<_> = terms.lock().unwrap().iter().map(|term| term.0).collect();
            assert_eq!(leaders, [0, 1], "after a crash: {has_crashed}");
        });
    }
}

#[test]
fn a_busy_error_names_the_leader_and_not_a_waiting_standby() {
    script(async |world| {
        let terms = Terms::default();
        candidate(&world, 0, HOUR, &terms).await;
        sleep(2 * SECOND).await;
        let Replica { process, locks } = candidate(&world, 1, HOUR, &terms).await;
        sleep(5 * SECOND).await;

        let call = async move { locks.lock("leader").wait(SECOND).acquire().await.map(drop) };
        let error = process.spawn(call).await.unwrap().unwrap_err();
        assert!(error.to_string().contains("is held by web-0,"), "{error}");
    });
}
