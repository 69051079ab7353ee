//! Runs a generator with many seeds, and reports the smallest input for each broken promise.
//!
//! There are two generators: `programs` for locks, and `jobs::random` for scheduled jobs.

pub(super) mod choices;
pub(super) mod manual;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::thread;
use std::time::Instant;

use self::choices::Choices;
use self::manual::{Excuse, Promise, Sentence};
use super::from_environment;

/// A generator and its judge.
pub(super) struct Search<P = Promise, E = Excuse> {
    /// The filter that selects the search's test.
    pub(super) test: &'static str,
    /// The number of seeds that the gate runs, counting from zero.
    pub(super) gate_seeds: u64,
    /// The number of seeds that the gate and the long suite run together.
    pub(super) fixed_seeds: u64,
    /// The later seeds that have found a fault. The gate runs them too.
    pub(super) regression_seeds: &'static [u64],
    /// Generates an input, and formats it.
    pub(super) describe: fn(u64, &mut Choices) -> String,
    /// Generates an input, runs it and judges its history.
    pub(super) run: fn(u64, &mut Choices) -> Verdict<P, E>,
}

/// What the judge has found in one history.
#[derive(PartialEq)]
pub(super) struct Verdict<P = Promise, E = Excuse> {
    /// The first promise that was broken, and how.
    pub(super) violation: Option<(P, String)>,
    /// The events up to the violation.
    pub(super) log: Vec<String>,
    pub(super) calls: usize,
    /// The name of the function, for each call that started it.
    pub(super) starts: Vec<&'static str>,
    pub(super) excuses: BTreeMap<E, usize>,
}

impl<P, E> Default for Verdict<P, E> {
    fn default() -> Self {
        Verdict {
            violation: None,
            log: Vec::new(),
            calls: 0,
            starts: Vec::new(),
            excuses: BTreeMap::new(),
        }
    }
}

impl<P: Sentence, E: Sentence> Search<P, E> {
    /// Fails if any of the gate's seeds breaks a promise.
    ///
    /// `SIM_SEED` sets the first seed, and `SIM_COUNT` sets the number of seeds. Alternatively,
    /// `SIM_SECONDS` runs new seeds for a fixed time.
    pub(super) fn check(&self) {
        let seconds = from_environment("SIM_SECONDS", 0);
        if seconds > 0 {
            let first = from_environment("SIM_SEED", fastrand::u64(..1 << 48));
            let start = Instant::now();
            let seeds = (first..).take_while(|_| start.elapsed().as_secs() < seconds);

            println!("running the seeds from {first} on");
            return self.check_seeds(seeds);
        }

        let first = from_environment("SIM_SEED", 0);
        self.check_seeds(first..first + from_environment("SIM_COUNT", self.gate_seeds));
    }

    /// Fails if any seed that has found a fault breaks a promise again.
    pub(super) fn check_regressions(&self) {
        self.check_seeds(self.regression_seeds.iter().copied());
    }

    /// Fails if any of the fixed seeds that the gate leaves out breaks a promise.
    pub(super) fn check_remaining(&self) {
        self.check_seeds(self.gate_seeds..self.fixed_seeds);
    }

    /// Runs the seeds on all cores.
    fn check_seeds(&self, seeds: impl Iterator<Item = u64> + Send) {
        let (tally, seeds) = (Mutex::new(Tally::new()), Mutex::new(seeds));
        let next_seed = || seeds.lock().unwrap().next();
        let work = || {
            while let Some(seed) = next_seed() {
                let verdict = (self.run)(seed, &mut Choices::random(seed));
                tally.lock().unwrap().add(seed, verdict);
            }
        };

        // The gate charges a thread's polls to the test that the thread is named after.
        let name = thread::current().name().unwrap_or_default().to_owned();
        thread::scope(|scope| {
            for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
                let worker = thread::Builder::new().name(name.clone());
                worker.spawn_scoped(scope, work).unwrap();
            }
        });
        tally.into_inner().unwrap().report(self);
    }

    /// Shrinks the input of a seed that breaks `promise`, and describes it and its history.
    fn explain(&self, seed: u64, promise: P) -> String {
        let mut choices = Choices::random(seed);
        (self.describe)(seed, &mut choices);
        let tape = choices.into_tape().shrink(|choices| {
            let violation = (self.run)(seed, choices).violation;
            violation.is_some_and(|(broken, _)| broken == promise)
        });

        let input = (self.describe)(seed, &mut tape.replay());
        let history = (self.run)(seed, &mut tape.replay()).log.join("\n");
        let ((page, sentence), test) = (promise.source(), self.test);
        format!(
            "{page} says: {sentence}\n\n{input}\n{history}\n\nTo repeat this: SIM_SEED={seed} \
             SIM_COUNT=1 cargo test -p distlock-runtime --lib {test}"
        )
    }
}

/// What the judge has found in many histories.
struct Tally<P, E> {
    histories: u32,
    calls: usize,
    starts: BTreeMap<&'static str, usize>,
    /// The number of histories that have needed each excuse.
    excuses: BTreeMap<E, u32>,
    /// The seeds that have broken each promise.
    failures: BTreeMap<P, Vec<u64>>,
}

impl<P: Sentence, E: Sentence> Tally<P, E> {
    fn new() -> Self {
        Tally {
            histories: 0,
            calls: 0,
            starts: BTreeMap::new(),
            excuses: BTreeMap::new(),
            failures: BTreeMap::new(),
        }
    }

    fn add(&mut self, seed: u64, verdict: Verdict<P, E>) {
        self.histories += 1;
        self.calls += verdict.calls;
        for function in verdict.starts {
            *self.starts.entry(function).or_default() += 1;
        }
        for excuse in verdict.excuses.into_keys() {
            *self.excuses.entry(excuse).or_default() += 1;
        }
        if let Some((promise, _)) = verdict.violation {
            // Report the first failure immediately, because a search can take half an hour.
            if self.failures.is_empty() {
                println!("seed {seed} breaks {promise:?}");
            }
            self.failures.entry(promise).or_default().push(seed);
        }
    }

    /// Prints the totals, and fails with a shrunk program for each promise that was broken.
    fn report(mut self, search: &Search<P, E>) {
        let (histories, calls) = (self.histories, self.calls);
        let share = 100 * self.starts.values().sum::<usize>() / calls.max(1);
        println!("{histories} histories, with {calls} calls");
        println!("{share}% of the calls started their function");
        for (excuse, count) in &self.excuses {
            let share = 100.0 * f64::from(*count) / f64::from(histories);
            println!("{share:6.2}% of the histories needed the excuse {excuse:?} ({count})");
        }

        for (promise, seeds) in &mut self.failures {
            seeds.sort_unstable();
            let (count, some) = (seeds.len(), &seeds[..seeds.len().min(12)]);
            println!("\n===== {promise:?} is broken by {count} seeds, such as {some:?}");
            println!("{}", search.explain(seeds[0], *promise));
        }
        assert!(self.failures.is_empty(), "some promises are broken");
    }
}
