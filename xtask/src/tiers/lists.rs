//! The tests that are assigned to a tier by name.
//!
//! An entry is either the full name of a test, or a module followed by `::`. The quick tier fails
//! if an entry matches no test, so renaming a test can't silently move it to another tier.

use crate::programs::Program;
use crate::run::Run;

/// The simulations that need the most CPU time.
const SLOW_SIMULATIONS: &[&str] = &[
    "sim::at_most_once::a_payment_is_charged_once_after_a_crash_if_its_marker_is_written_in_a_separate_request",
    "sim::at_most_once::a_payment_is_charged_once_after_a_crash_at_any_step_of_the_call_or_its_recovery",
    "sim::each_request::a_retry_recovers_from_a_crash",
    "sim::each_request::a_retry_with_a_different_amount_is_rejected",
    "sim::each_request::a_retry_with_a_different_amount_is_still_rejected_after_recovery",
    "sim::each_request::the_amount_may_change_if_the_first_attempt_did_not_charge",
    "sim::each_request::a_payment_can_be_charged_again_after_its_key_is_forgotten",
    "sim::each_request::forget_doubt_lets_an_uncharged_payment_run_again",
    "sim::each_request::a_retry_runs_the_payment_if_neither_it_nor_the_recovery_job_finds_an_earlier_charge",
    "sim::each_request::a_retry_does_not_charge_again_even_if_the_recovery_job_missed_the_first_charge",
    "sim::each_request::recover_allows_a_new_attempt_if_it_finds_no_charge",
    "sim::each_request::resolve_saves_a_result_for_an_in_doubt_key",
    "sim::each_request::a_second_resolve_overwrites_the_first",
    "sim::jobs::five_replicas_run_a_daily_job_for_a_year_under_random_faults",
    "sim::jobs::load::",
    "sim::jobs::losses::",
    "sim::jobs::operating::",
    "sim::jobs::random::no_history_of_a_job_breaks_a_promise",
    "sim::jobs::removal::live_replicas_restore_a_removed_job_without_repeating_runs",
    "sim::jobs::standbys::other_waiters_for_the_jobs_lock_do_not_starve_its_next_run",
    "sim::jobs::standbys::a_replica_that_never_ran_the_job_restores_its_lost_history",
    "sim::jobs::standbys::continuous_readers_do_not_starve_a_job_after_an_interrupted_run",
    "sim::jobs::start_up::the_periodic_re_registration_of_jobs_does_not_delay_their_runs",
    "sim::jobs::start_up::constant_overload_does_not_starve_a_catch_up_run",
    "sim::jobs::start_up::due_runs_take_priority_over_the_periodic_re_registration_of_jobs",
    "sim::jobs::status::a_run_waiting_for_another_caller_to_release_the_lock_is_not_reported_as_a_problem",
    "sim::jobs::takeover::a_retry_that_is_too_late_is_recorded_as_skipped",
    "sim::jobs::takeover::a_run_whose_lock_is_revoked_is_not_retried_if_the_next_run_is_already_due",
    "sim::jobs::takeover::a_run_whose_lock_is_revoked_is_not_retried_after_a_restart_if_the_next_run_is_due",
    "sim::jobs::takeover::a_blocked_run_whose_lock_is_revoked_is_not_retried_if_the_next_run_is_already_due",
    "sim::jobs::traps::attempts_are_counted_across_all_replicas",
    "sim::jobs::traps::at_most_one_run_queues_behind_a_slow_run",
    "sim::jobs::turns::",
    "sim::programs::search::every_flaw_of_the_store_is_detected",
    "sim::programs::search::every_function_starts_in_some_program",
    "sim::programs::search::no_crowd_on_a_hot_key_breaks_a_promise",
    "sim::programs::search::no_program_breaks_a_promise",
    "sim::scenarios::leases::renewals_stop_even_if_the_watchdogs_release_queue_is_full",
    "sim::scenarios::marks::no_lock_is_lost_during_a_burst_of_calls",
    "sim::scenarios::marks::an_hour_long_call_rewrites_its_at_most_once_marker_only_a_few_times",
    "sim::scenarios::marks::many_long_calls_keep_their_locks",
    "sim::scenarios::outages::new_calls_do_not_wait_behind_the_backlog_from_an_outage",
    "sim::scenarios::outages::overload_does_not_reduce_throughput_or_lose_locks",
    "sim::scenarios::pauses::a_failed_renewal_backs_off_even_if_the_watchdog_wakes_often",
];

/// The behavior tests that spend the most time waiting.
const SLOW_BEHAVIOR: &[&str] = &[
    "file::paused::",
    "file::renewal::",
    "memory::renewal::",
    "redis::late::",
    "redis::paused::",
    "redis::renewal::",
];

/// The API tests that spend the most time waiting.
const SLOW_API: &[&str] = &["jobs::function::"];

/// These tests have additional cases when all features are enabled, so both tiers run them.
pub(super) const DEPEND_ON_FEATURES: &[&str] = &[
    "builtin::redis::urls::tests::common_url_forms_are_parsed",
    "builtin::registry::tests::a_store_whose_feature_is_off_names_it",
];

/// Returns whether this test is too slow for the quick tier, and only runs in `test stores`.
pub(super) fn is_slow(test: &str) -> bool {
    let mut entries = SLOW_SIMULATIONS.iter().chain(SLOW_BEHAVIOR).chain(SLOW_API);
    entries.any(|entry| selects(entry, test))
}

/// Checks that every list entry for `program` still matches at least one test.
pub(super) fn check(run: &Run, program: &Program) {
    let mut entries = match &*program.name {
        "distlock_runtime" => [SLOW_SIMULATIONS, DEPEND_ON_FEATURES].concat(),
        "behavior" => SLOW_BEHAVIOR.to_vec(),
        "it" => SLOW_API.to_vec(),
        _ => return,
    };

    let name = format!("listed tests exist: {}", program.name);
    run.step(&name, &run.invocation, || {
        // The behavior suite has no tests on Redis if the server is missing.
        let tests = program.list(&[])?;
        let has_redis = tests.iter().any(|test| test.starts_with("redis::"));
        entries.retain(|entry| has_redis || !entry.starts_with("redis::"));

        let stale = stale_entries(entries, &tests);
        if stale.is_empty() {
            return Ok(());
        }
        Err(format!(
            "These entries in {} match no test. Rename or remove them:\n{}",
            file!(),
            stale.join("\n")
        ))
    });
}

fn stale_entries<'a>(mut entries: Vec<&'a str>, tests: &[String]) -> Vec<&'a str> {
    entries.retain(|entry| !tests.iter().any(|test| selects(entry, test)));
    entries
}

fn selects(entry: &str, test: &str) -> bool {
    test == entry || entry.ends_with("::") && test.starts_with(entry)
}

#[test]
fn entries_for_renamed_tests_or_modules_are_reported_as_stale() {
    let tests = ["jobs::load::turns", "marks::burst_again", "marks::hour"].map(str::to_owned);
    let entries = vec![
        "jobs::load::",
        "jobs::losses::",
        "marks::burst",
        "marks::hour",
    ];
    assert_eq!(
        stale_entries(entries, &tests),
        ["jobs::losses::", "marks::burst"]
    );
}
