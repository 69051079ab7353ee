//! The tests that are assigned to a tier by name.
//!
//! An entry is either the full name of a test, or a module followed by `::`. The quick tier fails
//! if an entry matches no test, so renaming a test can't silently move it to another tier.

use crate::programs::Program;
use crate::run::Run;

/// The simulations that need the most CPU time.
const LONG_SIMULATIONS: &[&str] = &[
    "sim::at_most_once::a_crash_at_each_step_charges_once_if_marks_take_their_own_requests",
    "sim::at_most_once::a_crash_at_each_step_of_call_and_recovery_charges_once",
    "sim::each_request::a_retry_recovers_from_a_crash",
    "sim::each_request::another_amount_gets_no_receipt",
    "sim::each_request::another_amount_gets_no_receipt_after_a_lookup",
    "sim::each_request::another_amount_is_charged_if_the_first_was_not",
    "sim::each_request::forget_allows_one_more_charge",
    "sim::each_request::forget_doubt_allows_the_first_charge",
    "sim::each_request::recover_allows_a_retry_that_finds_nothing_either",
    "sim::each_request::recover_allows_no_second_charge_after_a_wrong_lookup",
    "sim::each_request::recover_allows_the_first_charge_after_settle",
    "sim::each_request::resolve_ends_a_doubt",
    "sim::each_request::resolve_replaces_its_own_result",
    "sim::jobs::five_replicas_run_each_due_time_of_a_year_once",
    "sim::jobs::load::",
    "sim::jobs::losses::",
    "sim::jobs::operating::",
    "sim::jobs::removal::replicas_put_their_job_back_and_repeat_no_run",
    "sim::jobs::standbys::a_full_queue_does_not_starve_the_run_after_a_long_one",
    "sim::jobs::standbys::a_replica_that_has_run_nothing_restores_lost_runs",
    "sim::jobs::standbys::steady_readers_do_not_starve_a_job_after_an_interrupted_run",
    "sim::jobs::start_up::a_new_era_delays_no_run",
    "sim::jobs::start_up::constant_overload_does_not_starve_a_catch_up",
    "sim::jobs::start_up::jobs_that_are_due_with_a_new_era_register_after_their_runs",
    "sim::jobs::status::a_due_time_that_waits_for_another_holder_is_no_problem",
    "sim::jobs::takeover::a_repeat_that_is_too_late_is_skipped_and_kept_in_the_history",
    "sim::jobs::takeover::revoke_starts_no_stale_run",
    "sim::jobs::takeover::revoke_starts_no_stale_run_after_a_restart_of_its_process",
    "sim::jobs::takeover::revoke_starts_no_stale_run_that_blocks_its_thread",
    "sim::jobs::traps::attempts_count_over_all_replicas",
    "sim::jobs::traps::one_run_at_most_queues_behind_a_slow_one",
    "sim::jobs::turns::",
    "sim::scenarios::leases::a_lease_is_not_renewed_for_a_cleanup_that_the_full_schedule_drops",
    "sim::scenarios::marks::a_burst_costs_no_lock",
    "sim::scenarios::marks::an_hour_of_work_rewrites_its_mark_a_few_times",
    "sim::scenarios::marks::many_long_calls_keep_their_locks",
    "sim::scenarios::outages::new_calls_pass_the_backlog",
    "sim::scenarios::outages::overload_costs_neither_throughput_nor_a_lock",
    "sim::scenarios::pauses::a_failed_renewal_pauses_however_often_the_watchdog_wakes",
    "sim::schedules::each_planted_flaw_is_found",
];

/// The behavior tests that spend the most time waiting.
const LONG_WAITS: &[&str] = &[
    "file::aging::",
    "redis::aging::",
    "redis::bystanders::",
    "redis::names::",
];

/// These tests have additional cases when all features are enabled, so both tiers run them.
pub(super) const DEPEND_ON_FEATURES: &[&str] = &[
    "builtin::redis::urls::tests::urls_are_read_as_people_paste_them",
    "builtin::registry::tests::a_store_whose_feature_is_off_names_it",
];

/// Returns whether the quick tier leaves this test to `test stores`.
pub(super) fn is_long(test: &str) -> bool {
    let mut entries = LONG_SIMULATIONS.iter().chain(LONG_WAITS);
    entries.any(|entry| selects(entry, test))
}

/// Checks that each entry for this program still matches one of its tests.
pub(super) fn check(run: &Run, program: &Program) {
    let entries = match &*program.name {
        "distlock_runtime" => [LONG_SIMULATIONS, DEPEND_ON_FEATURES].concat(),
        "behavior" => LONG_WAITS.to_vec(),
        _ => return,
    };

    let name = format!("listed tests exist: {}", program.name);
    run.step(&name, &run.invocation, || {
        let stale = stale_entries(entries, &program.list(&[])?);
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
