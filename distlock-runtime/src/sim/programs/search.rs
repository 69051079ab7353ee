//! Runs many seeds, and reports the smallest program for each broken promise.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Instant;

use super::choices::Choices;
use super::judge::Verdict;
use super::manual::{Excuse, Promise};
use super::{generate, table, world};
use crate::sim::from_environment;
use crate::sim::link::Flaw;

/// The number of seeds that the gate runs.
const FIXED_SEEDS: u64 = 5_000;

/// What the judge has found in many histories.
#[derive(Default)]
struct Tally {
    histories: u64,
    calls: usize,
    starts: BTreeMap<&'static str, usize>,
    excuses: BTreeMap<Excuse, usize>,
    /// The seeds that have broken each promise.
    failures: BTreeMap<Promise, Vec<u64>>,
}

impl Tally {
    fn add(&mut self, seed: u64, verdict: Verdict) {
        self.histories += 1;
        self.calls += verdict.calls;
        for function in verdict.starts {
            *self.starts.entry(function).or_default() += 1;
        }
        for (excuse, count) in verdict.excuses {
            *self.excuses.entry(excuse).or_default() += count;
        }
        if let Some((promise, _)) = verdict.violation {
            self.failures.entry(promise).or_default().push(seed);
        }
    }

    /// Prints the totals, and fails with a shrunk program for each promise that was broken.
    fn report(mut self, first: u64) {
        let (histories, calls) = (self.histories, self.calls);
        let share = 100 * self.starts.values().sum::<usize>() / calls.max(1);
        println!("{histories} histories from seed {first} on, with {calls} calls");
        println!("{share}% of the calls started their function");
        println!("excuses: {:?}", self.excuses);

        for (promise, seeds) in &mut self.failures {
            seeds.sort_unstable();
            let (count, some) = (seeds.len(), &seeds[..seeds.len().min(12)]);
            println!("\n===== {promise:?} is broken by {count} seeds, such as {some:?}");
            println!("{}", explain(seeds[0], *promise));
        }
        assert!(self.failures.is_empty(), "some promises are broken");
    }
}

fn run(seed: u64, choices: &mut Choices, flaw: Option<Flaw>) -> Verdict {
    world::run(&Arc::new(generate::program(seed, choices)), seed, flaw)
}

fn run_seed(seed: u64, flaw: Option<Flaw>) -> Verdict {
    run(seed, &mut Choices::random(seed), flaw)
}

/// Runs consecutive seeds on all cores, for as long as `continues` accepts the number run so far.
fn run_seeds(first: u64, continues: impl Fn(u64) -> bool + Sync) -> Tally {
    let (tally, next) = (Mutex::new(Tally::default()), AtomicU64::new(0));
    let work = || {
        while let Some(count) =
            Some(next.fetch_add(1, Ordering::Relaxed)).filter(|it| continues(*it))
        {
            let verdict = run_seed(first + count, None);
            tally.lock().unwrap().add(first + count, verdict);
        }
    };

    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    tally.into_inner().unwrap()
}

/// Shrinks the program of a seed that breaks `promise`, and describes it and its history.
fn explain(seed: u64, promise: Promise) -> String {
    let mut choices = Choices::random(seed);
    generate::program(seed, &mut choices);
    let tape = choices.into_tape().shrink(|choices| {
        let violation = run(seed, choices, None).violation;
        violation.is_some_and(|(broken, _)| broken == promise)
    });

    let program = generate::program(seed, &mut tape.replay());
    let history = run(seed, &mut tape.replay(), None).log.join("\n");
    let (page, sentence) = promise.source();
    format!(
        "{page} says: {sentence}\n\n{program}\n{history}\n\nTo repeat this: SIM_SEED={seed} \
         SIM_COUNT=1 cargo test -p distlock-runtime --lib sim::programs::search::no_program"
    )
}

/// `SIM_SEED` sets the first seed, and `SIM_COUNT` sets the number of seeds. Alternatively,
/// `SIM_SECONDS` runs new seeds for a fixed time.
#[test]
fn no_program_breaks_a_promise() {
    let seconds = from_environment("SIM_SECONDS", 0);
    let new_seed = if seconds > 0 {
        fastrand::u64(..1 << 48)
    } else {
        0
    };
    let first = from_environment("SIM_SEED", new_seed);
    let count = from_environment("SIM_COUNT", FIXED_SEEDS);

    let start = Instant::now();
    let continues = |done| match seconds {
        0 => done < count,
        _ => start.elapsed().as_secs() < seconds,
    };
    run_seeds(first, continues).report(first);
}

/// A combination of options tests nothing if its calls are always rejected.
#[test]
fn every_function_starts_in_some_program() {
    let mut missing: Vec<_> = table::ROWS.iter().map(|row| row.name).collect();
    for seed in 0..FIXED_SEEDS {
        let starts = run_seed(seed, None).starts;
        missing.retain(|name| !starts.contains(name));
        if missing.is_empty() {
            return;
        }
    }
    panic!("these functions never start: {missing:?}");
}

#[test]
fn the_same_seed_produces_the_same_history() {
    for seed in 0..100 {
        assert_eq!(
            run_seed(seed, None).log,
            run_seed(seed, None).log,
            "seed {seed}"
        );
    }
}

#[test]
fn every_flaw_of_the_store_is_detected() {
    for flaw in [
        Flaw::ReleasesAnybody,
        Flaw::ShortLease,
        Flaw::IgnoresFailedRenewals,
        Flaw::LeavesLocksBehind,
        Flaw::SavesForAnybody,
        Flaw::TransfersFreeLocks,
    ] {
        let violation = |seed| Some((seed, run_seed(seed, Some(flaw)).violation?));
        let found = (0..20_000).find_map(violation);
        println!(
            "{flaw:?}: {:?}",
            found.as_ref().expect("the flaw is never detected")
        );
    }
}
