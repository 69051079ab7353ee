//! What runs cost, and what happens if more are due than the store can carry.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use super::traps::script;
use super::*;

impl World {
    /// Returns the number of requests between the last call and `time`.
    async fn requests_until(&self, time: Duration) -> usize {
        until(time).await;
        self.server.requests.swap(0, Relaxed)
    }
}

#[test]
fn a_run_takes_six_requests_and_two_for_each_further_replica() {
    for replicas in [1, 2, 10] {
        script(async |world| {
            for name in 0..replicas {
                world.join(name, Schedule::every(MINUTE), SECOND).await;
            }
            // Until the first run, a replica hasn't seen the registrations of the later ones.
            world.requests_until(90 * SECOND).await;
            let requests = world.requests_until(270 * SECOND).await;

            // A replica that has only inferred the last run reads the state before its own. Nobody
            // infers the first run.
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

/// Runs `jobs` empty jobs that are due each second. Returns the runs of each in ten seconds, and the
/// longest time that an ordinary lock has taken meanwhile.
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
fn too_many_jobs_take_turns_and_spare_other_locks() {
    // The simulated store carries about this many runs in a second.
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

/// Each request takes 0.9 s, so a job that gets its turn late in a period can't start.
#[test]
fn a_turn_that_comes_too_late_starves_no_job() {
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
