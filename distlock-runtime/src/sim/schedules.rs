use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::judge::Judge;
use super::link::{Flaw, Link, Server};
use super::{Process, here, run};
use crate::call::innermost;
use crate::store::Boxed;
use crate::{LockError, LockManager, LockRequest, Mode, OnDrop, Release};

/// The maximum fraction by which a clock runs fast or slow. Two clocks can therefore drift apart by
/// up to 0.8%, which is within the 1% that a lease allows for clock drift.
const SKEW: f64 = 0.004;

const KEYS: [&str; 3] = ["a", "b", "c"];

/// The outcome of simulating one seed.
#[derive(Debug, PartialEq)]
struct Outcome {
    history: Vec<(u128, usize, String)>,
    fault: Option<String>,
    /// The number of requests that shared a batch with other requests.
    batched: usize,
}

#[derive(Clone)]
struct World {
    link: Link,
    judge: Arc<Mutex<Judge>>,
    /// The most recently issued ticket, as its lock key and its string form.
    ticket: Arc<Mutex<Option<(&'static str, String)>>>,
    /// This channel closes when the process's last function has finished.
    _working: Option<mpsc::Sender<()>>,
}

impl World {
    fn judge(&self) -> MutexGuard<'_, Judge> {
        self.judge.lock().unwrap()
    }
}

/// Returns a request for one or two random keys, with a random combination of options.
fn any_request(locks: &LockManager) -> LockRequest {
    let key = fastrand::usize(..KEYS.len());
    let request = match fastrand::u8(..8) {
        0 => locks.lock_all([KEYS[key], KEYS[(key + 1) % KEYS.len()]]),
        _ => locks.lock(KEYS[key]),
    };
    let request = match fastrand::u8(..8) {
        0 | 1 => request.mode(Mode::Read),
        2 => request.permits(2),
        _ => request.fencing_token(fastrand::bool()),
    };
    let request = request.ttl(Duration::from_secs(
        [1, 1, 2, 2, 2, 60][fastrand::usize(..6)],
    ));
    let request = request.release([Release::Confirmed, Release::Background][fastrand::usize(..2)]);
    if fastrand::bool() {
        request.wait(Duration::from_secs(fastrand::u64(1..20)))
    } else {
        request.retry(fastrand::u32(..20))
    }
}

/// Runs `work` under the lock that `request` describes. Some calls are randomly made idempotent, so
/// their work only runs if there is no unexpired saved result.
fn run_under(
    request: LockRequest,
    world: World,
    nested: Option<LockRequest>,
) -> Boxed<'static, Result<(), LockError>> {
    let on_drop = [OnDrop::Cancel, OnDrop::Cancel, OnDrop::Finish][fastrand::usize(..3)];
    if fastrand::u8(..3) > 0 {
        return Box::pin(request.on_drop(on_drop).run(work(world, nested)));
    }
    Box::pin(
        request
            .idempotent(Duration::from_secs(fastrand::u64(1..10)))
            .on_drop(on_drop)
            .run(work(world, nested)),
    )
}

/// A function that works for a while, and may then make a nested call.
async fn work(world: World, nested: Option<LockRequest>) -> Result<(), LockError> {
    for _ in 0..fastrand::u32(1..15) {
        world.judge().step(&innermost().unwrap(), &world.link);
        tokio::time::sleep(Duration::from_millis(fastrand::u64(..100))).await;
    }
    match nested {
        Some(nested) => run_under(nested, world, None).await,
        None => Ok(()),
    }
}

async fn call(world: World, locks: LockManager) {
    // If batching is enabled, start each call at one of two fixed times. Calls have to coincide for
    // a batch to form.
    let start = if world.link.batches.is_some() {
        fastrand::u64(..2) * 1_500
    } else {
        fastrand::u64(..3_000)
    };
    tokio::time::sleep(Duration::from_millis(start)).await;
    let nested = (fastrand::u8(..4) == 0).then(|| any_request(&locks));
    let call = run_under(any_request(&locks), world.clone(), nested);
    note_outcome(&world, call).await;
}

/// Suspends a lock, and then races the other processes to extend and resume the most recently
/// issued ticket.
async fn suspend_and_resume(world: World, locks: LockManager) {
    let pause = || tokio::time::sleep(Duration::from_millis(fastrand::u64(..2_000)));
    let request = |key: &str| {
        let ttl = Duration::from_secs([2, 60][fastrand::usize(..2)]);
        locks.lock(key).ttl(ttl).fencing_token(fastrand::bool())
    };

    pause().await;
    let key = KEYS[fastrand::usize(..KEYS.len())];
    let suspend = async {
        let wait = Duration::from_secs(fastrand::u64(..4));
        let guard = request(key).wait(wait).acquire().await?;
        let duration = Duration::from_millis(fastrand::u64(100..4_000));
        let ticket = guard.suspend(duration).await?.to_string();
        *world.ticket.lock().unwrap() = Some((key, ticket));
        Ok(())
    };
    note_outcome(&world, Box::pin(suspend)).await;

    for _ in 0..2 {
        pause().await;
        let Some((key, ticket)) = world.ticket.lock().unwrap().clone() else {
            continue;
        };
        if fastrand::bool() {
            let duration = Duration::from_millis(fastrand::u64(100..4_000));
            note_outcome(&world, Box::pin(locks.extend(key, &ticket, duration))).await;
        }

        let body = async {
            world.judge().resumed(&ticket);
            work(world.clone(), None).await
        };
        note_outcome(&world, Box::pin(request(key).resume(&ticket).run(body))).await;
    }
}

async fn note_outcome(world: &World, call: Boxed<'_, Result<(), LockError>>) {
    // Give some callers a short timeout, so that they drop their call.
    let patience = if fastrand::u8(..4) == 0 {
        fastrand::u64(..3_000)
    } else {
        60_000
    };
    let outcome = match tokio::time::timeout(Duration::from_millis(patience), call).await {
        Ok(Ok(())) => "done".to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "dropped".to_owned(),
    };
    world.judge().note(outcome);
}

async fn process(world: World) {
    let (working, mut all_ended) = mpsc::channel(1);
    let world = World {
        _working: Some(working),
        ..world
    };
    let owner = format!("process {}", here().name);
    let locks = LockManager::builder()
        .store(world.link.clone())
        .owner(owner)
        .build()
        .await
        .unwrap();
    let mut calls: Vec<_> = (0..5)
        .map(|_| here().spawn(call(world.clone(), locks.clone())))
        .collect();
    calls.push(here().spawn(suspend_and_resume(world.clone(), locks.clone())));
    if fastrand::u8(..4) == 0 {
        tokio::time::sleep(Duration::from_millis(fastrand::u64(..5_000))).await;
        locks
            .shutdown(Duration::from_millis(fastrand::u64(..1_000)))
            .await;
    }
    for call in calls {
        drop(call.await);
    }
    // Wait for any functions that are still running after their call was dropped.
    drop(world);
    all_ended.recv().await;
}

/// Injects random faults, and returns whether a process crashed. A crashed process may leave its
/// locks held until they expire.
async fn disturb(server: Arc<Server>, processes: Vec<Arc<Process>>) -> bool {
    let mut has_crashed = false;
    for _ in 0..5 {
        tokio::time::sleep(Duration::from_millis(fastrand::u64(1..2_000))).await;
        let process = &processes[fastrand::usize(..processes.len())];
        let time = Duration::from_millis(fastrand::u64(1..3_000));
        match fastrand::u8(..16) {
            0 => {
                process.crash();
                has_crashed = true;
            }
            1..4 => server.cut(time),
            4..9 => process.block(time),
            _ => process.freeze(time),
        }
    }
    has_crashed
}

/// Simulates one seed. Odd seeds use group commit.
fn simulate(seed: u64, flaw: Option<Flaw>) -> Outcome {
    run(seed, || async {
        let server = Server::new(Process::new(9, SKEW));
        let link = Link {
            server,
            lost: 0.03,
            late: 0.08,
            flaw,
            batches: (seed % 2 == 1).then(Arc::default),
        };
        let world = World {
            link,
            judge: Arc::default(),
            ticket: Arc::default(),
            _working: None,
        };
        let processes: Vec<_> = (0..3).map(|name| Process::new(name, SKEW)).collect();
        let all: Vec<_> = processes
            .iter()
            .map(|one| one.spawn(process(world.clone())))
            .collect();
        let disturber = tokio::spawn(disturb(world.link.server.clone(), processes));
        let end = async {
            for one in all {
                drop(one.await);
            }
        };
        // Use a timeout, because a crashed process never finishes.
        let _ = tokio::time::timeout(Duration::from_secs(60), end).await;
        let has_crashed = disturber.await.unwrap();
        tokio::time::sleep(Duration::from_secs(15)).await;
        for key in KEYS.iter().filter(|_| !has_crashed) {
            let holders = world.link.server.step(|store| store.holders(key));
            if !holders.is_empty() {
                let found = || {
                    world
                        .judge()
                        .found(&format!("`{key}` was left to {holders:?}"));
                };
                world.link.server.process.enter(0, found);
            }
        }
        let batched = world
            .link
            .batches
            .as_ref()
            .map_or(0, |batches| batches.members.load(Ordering::Relaxed));
        let mut judge = world.judge();
        Outcome {
            history: std::mem::take(&mut judge.history),
            fault: judge.fault.take(),
            batched,
        }
    })
}

pub(super) fn from_environment(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).map_or(otherwise, |value| value.parse().unwrap())
}

/// `SIM_SEED` sets the first seed, and `SIM_COUNT` sets the number of seeds. Alternatively,
/// `SIM_SECONDS` runs random seeds for a fixed time.
#[test]
fn no_promise_is_broken_in_any_randomized_simulation() {
    let seconds = from_environment("SIM_SECONDS", 0);
    let first = from_environment(
        "SIM_SEED",
        if seconds > 0 {
            fastrand::u64(..1 << 48)
        } else {
            0
        },
    );
    let count = from_environment("SIM_COUNT", if seconds > 0 { u64::MAX } else { 300 });
    let (begin, done) = (Instant::now(), AtomicU64::new(0));
    let work = || {
        while seconds == 0 || begin.elapsed().as_secs() < seconds {
            let number = done.fetch_add(1, Ordering::Relaxed);
            if number >= count {
                break;
            }
            check(first + number);
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    println!(
        "{} schedules from seed {first} on, in {:?}",
        done.into_inner().min(count),
        begin.elapsed()
    );
}

fn check(seed: u64) {
    let Outcome { history, fault, .. } = simulate(seed, None);
    if let Some(fault) = fault {
        let start = history.len().saturating_sub(40);
        history
            .iter()
            .skip(start)
            .for_each(|event| println!("{event:?}"));
        panic!(
            "{fault}\nto repeat this: SIM_SEED={seed} SIM_COUNT=1 cargo test -p distlock-runtime --lib sim::"
        );
    }
}

#[test]
fn the_same_seed_produces_the_same_sequence_of_events() {
    let hash = |outcome: &Outcome| {
        let mut hasher = DefaultHasher::new();
        outcome.history.hash(&mut hasher);
        hasher.finish()
    };
    let seed = from_environment("SIM_SEED", 7);
    for seed in seed..seed + from_environment("SIM_COUNT", 30) {
        let (one, other) = (simulate(seed, None), simulate(seed, None));
        if hash(&one) != hash(&other) {
            let differs = one
                .history
                .iter()
                .zip(&other.history)
                .position(|(one, other)| one != other);
            let at = differs.unwrap_or_default();
            panic!(
                "seed {seed}, event {at}: {:?} and {:?}",
                one.history.get(at),
                other.history.get(at)
            );
        }
    }
}

#[test]
fn the_simulation_batches_requests_only_for_odd_seeds() {
    for seed in 0..20 {
        assert_eq!(
            simulate(seed, None).batched > 0,
            seed % 2 == 1,
            "seed {seed}"
        );
    }
}

#[test]
fn every_injected_bug_is_detected() {
    for flaw in [
        Flaw::ReleasesAnybody,
        Flaw::ShortLease,
        Flaw::IgnoresFailedRenewals,
        Flaw::LeavesLocksBehind,
        Flaw::SavesForAnybody,
        Flaw::TransfersFreeLocks,
    ] {
        for (first, how) in [(0, "without"), (1, "with")] {
            let found = (first..6_000)
                .step_by(2)
                .find_map(|seed| Some((seed, simulate(seed, Some(flaw)).fault?)));
            let (seed, fault) =
                found.unwrap_or_else(|| panic!("{flaw:?} was not found {how} batches"));
            println!("{flaw:?}: seed {seed}, {fault}");
        }
    }
}
