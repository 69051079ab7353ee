//! The functions that may set a short time limit in the gate.
//!
//! List a test rather than its fixture, unless the reason applies to every possible caller.

const INVALID: &str = "the limit is invalid input";
const NEVER_ANSWERED: &str = "the only request with that timeout can never be answered";
const RETRIED: &str = "the call retries after every timeout";
const PASSED_ON: &str = "`limits` checks the ttl that the caller passes";
const LATE_TABLE: &str = "another timeout is only another fault. A slow machine may deliver a late \
    request too early, but the table then reports that instead of failing";

/// Each entry is a function's file and name, and the reason.
pub(super) const ALLOWED: &[(&str, &str)] = &[
    (
        "distlock-cli/tests/cli/input.rs an_invalid_environment_variable_is_reported_unless_a_flag_overrides_it",
        "it uses the memory store",
    ),
    (
        "distlock-cli/tests/cli/options.rs the_command_is_not_run_after_a_usage_error",
        INVALID,
    ),
    (
        "distlock-cli/tests/cli/run.rs each_failure_returns_the_expected_exit_code",
        INVALID,
    ),
    (
        "distlock-cli/tests/setups/rows/flags.rs FLAGS",
        "its `max_hold` has to expire",
    ),
    ("tests/behavior/suite/late/stage.rs connect", LATE_TABLE),
    ("tests/behavior/suite/late/stage/steps.rs wrap", LATE_TABLE),
    (
        "tests/behavior/suite/store.rs conformance",
        "planted faults need it, although a stall of 3 s can make it fail",
    ),
    (
        "tests/behavior/suite/store.rs invalid_options_are_rejected_without_a_request",
        INVALID,
    ),
    ("tests/it/calls.rs holding", PASSED_ON),
    ("tests/it/calls.rs holding_with_outcome", PASSED_ON),
    (
        "tests/it/stores/batches.rs answer",
        "every ttl in its requests is longer than the test",
    ),
    (
        "tests/it/stores/coordination/shutdown.rs waits_for_the_sweep",
        "it asserts only a lower bound, in ten rounds",
    ),
    (
        "tests/it/stores/file.rs a_stalled_file_write_does_not_block_other_keys",
        NEVER_ANSWERED,
    ),
    (
        "tests/it/stores/postgres/late.rs a_batch_does_not_confirm_the_mark_of_another_call",
        "the lease has to expire, and the test checks that its race took place",
    ),
    (
        "tests/it/stores/postgres/tickets.rs an_open_transaction_blocks_resuming_a_lock_but_not_suspending_it",
        NEVER_ANSWERED,
    ),
    (
        "tests/it/stores/redis/rollbacks.rs a_call_changes_its_token_after_a_later_slot_fails",
        RETRIED,
    ),
    (
        "tests/it/stores/redis/rollbacks.rs a_call_changes_its_token_after_too_few_replicas_confirm",
        RETRIED,
    ),
    (
        "tests/it/stores/redis/store.rs a_release_does_not_wait_for_a_silent_connection",
        "the requests that must succeed have their own long timeout, or are retried",
    ),
    (
        "tests/it/stores/redis/store.rs a_late_retry_of_a_granted_request_leaves_no_lock",
        "a planted fault needs it, and it also passes if the retry arrives before the release",
    ),
];
