//! Tests how many requests it takes to run a job, and what happens when more runs are due than the
//! store can handle.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use super::traps::script;
use super::*;

impl World {
    /// Waits until `time`, and returns the number of requests since this method was last called.
    async fn requests_until(&self, time: Duration) -> usize {
        until(time).await;
        self.server.requests.swap(0, Relaxed)
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn a_run_takes_six_requests_plus_two_per_extra_replica() {
    for replicas in [1, 2, 10] {
        script(async |world| {
            for name in 0..replicas {
                world.join(name, Schedule::every(MINUTE), SECOND).await;
            }
            // Don't count the requests for the first run, because the replicas are still
            // discovering each other at that point.
            world.requests_until(90 * SECOND).await;
            let requests = world.requests_until(270 * SECOND).await;

            // Expect one extra request whenever the job moves to another replica. The new replica
            // has inferred that the previous run happened, but hasn't confirmed it, so it reads the
            // job's state before it starts a run. Replicas never infer the first run, so a move
            // between the first and second runs needs no extra request.
            let runs = world.runs();
            let changes = runs
                .windows(2)
                .skip(1)
                .filter(|pair| pair[0].replica != pair[1].replica);
            assert_eq!(requests, 3 * (6 + 2 * (replicas - 1)) + changes.count());
            assert_eq!(runs.len(), 4);
        });
    }
}

/// Runs `jobs` no-op jobs that are due every second. Returns how many times each job ran in ten
/// seconds, and the worst latency of an ordinary lock during that time.
async fn under_load(world: &World, jobs: usize) -> (Vec<u32>, Duration) {
    let Replica { process, locks } = world.process(0, 0).await;
    let runs: Vec<_> = (0..jobs).map(|_| Arc::new(AtomicU32::new(0))).collect();
    for (number, runs) in runs.iter().cloned().enumerate() {
        let work = move |_| {
            runs.fetch_add(1, Relaxed);
            async { Ok::<_, LockError>(()) }
        };
        let job = locks.lock(format!("job:{number}"));
        process.spawn(job.schedule(Schedule::every(SECOND), work));
    }
    until(10 * SECOND).await;
    for count in &runs {
        count.store(0, Relaxed);
    }
    let ordinary = process.spawn(async move {
        let mut longest = Duration::ZERO;
        while age() < 20 * SECOND {
            let begin = age();
            let work = async { Ok::<_, LockError>(()) };
            locks.lock("order").run(work).await.unwrap();
            longest = longest.max(age().saturating_sub(begin));
            sleep(SECOND / 10).await;
        }
        longest
    });
    let longest = ordinary.await.unwrap();
    (
        runs.iter().map(|runs| runs.load(Relaxed)).collect(),
        longest,
    )
}

#[test]
#[ignore = "needs much CPU time"]
fn overloaded_jobs_take_turns_without_delaying_other_locks() {
    // The simulated store can handle about this many runs per second.
    const CAPACITY: usize = 150;
    for load in [1, 2, 4] {
        run(0, async || {
            let (runs, longest) = under_load(&World::new(), load * CAPACITY).await;
            let all = runs.iter().sum::<u32>() as usize;
            assert!(
                all >= 10 * CAPACITY * 9 / 10,
                "{all} runs at {load} times the capacity"
            );
            assert!(runs.iter().all(|runs| *runs > 0), "a job starves: {runs:?}");
            assert!(longest < SECOND / 20, "{longest:?}");
        });
    }
}

/// Each request takes 0.9 s, so the jobs at the back of the queue can't start before their next run
/// is due.
#[test]
#[ignore = "needs much CPU time"]
fn jobs_run_about_equally_often_when_the_store_is_too_slow() {
    const JOBS: usize = 24;
    const PERIOD: Duration = Duration::from_secs(6);
    run(0, async || {
        let world = World::new();
        world.server.latency.set(SECOND * 45 / 100).unwrap();
        let Replica { process, locks } = world.process(0, 0).await;
        let runs: Vec<_> = (0..JOBS).map(|_| Arc::new(AtomicU32::new(0))).collect();
        for (number, runs) in runs.iter().cloned().enumerate() {
            let work = move |_| {
                runs.fetch_add(1, Relaxed);
                async { Ok::<_, LockError>(()) }
            };
            let job = locks.lock(format!("job:{number}"));
            process.spawn(job.schedule(Schedule::every(PERIOD), work));
        }

        until(30 * PERIOD).await;
        let runs: Vec<_> = runs.iter().map(|runs| runs.load(Relaxed)).collect();
        let (fewest, most) = (runs.iter().min().unwrap(), runs.iter().max().unwrap());
        assert!(*fewest > 0 && most - fewest <= 2, "{runs:?}");
    });
}
