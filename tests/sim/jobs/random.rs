//! Generates the life of a job, and judges it by the manual.
//!
//! Runs succeed, fail, panic and hang, and some jobs call locked functions for a batch of items.
//! Meanwhile, faults overlap, an operator gives commands, and deployments change the schedule.
//! `scenario` turns a seed into such a story, `world` plays it, and `judge` checks what the job's
//! function and `job_status` have seen. Each excuse needs an event in the `timeline`.

mod scenario;
mod world;
mod judge;
mod timeline;
mod manual;

use self::manual::{Excuse, Promise};
use self::scenario::Scenario;
use crate::sim::search::Search;
use crate::sim::search::choices::Choices;

const SEARCH: Search<Promise, Excuse> = Search {
    test: "sim::jobs::random::no_history",
    gate_seeds: 60,
    fixed_seeds: 600,
    regression_seeds: &[187, 258, 590, 97_658_027_363_125],
    describe: |_, choices| Scenario::generate(choices).to_string(),
    run: |seed, choices| world::play(seed, Scenario::generate(choices)),
};

#[test]
fn no_history_of_a_job_breaks_a_promise() {
    SEARCH.check();
}

#[test]
fn no_seed_that_has_found_a_fault_breaks_a_promise() {
    SEARCH.check_regressions();
}

#[test]
#[ignore = "needs much CPU time"]
fn the_remaining_fixed_histories_break_no_promise() {
    SEARCH.check_remaining();
}

#[test]
fn the_same_seed_produces_the_same_history() {
    for seed in 0..20 {
        let log = || (SEARCH.run)(seed, &mut Choices::random(seed)).log;
        assert_eq!(log(), log(), "seed {seed}");
    }
}
