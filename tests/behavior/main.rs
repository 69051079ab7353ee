//! Runs each test in `suite` on each store, under a name like `postgres::store::conformance`.
//!
//! To add a store, implement `Fixture`, and add a line to `stores`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic is how a test says what broke"
)]
#![cfg_attr(
    not(feature = "all-stores"),
    allow(dead_code, reason = "some tools serve only the other stores")
)]

mod suite;
mod context;
mod call;
mod fixture;
mod resolver;
mod spy;
#[cfg(feature = "all-stores")]
mod binary;

use std::process::ExitCode;
use std::sync::Arc;

use futures_util::FutureExt;
use harness::admission;
use harness::caps::{CappedServer, count_server};
use harness::folder::Folder;
use harness::server::Options;
use libtest_mimic::{Arguments, Trial};
use tokio::sync::OnceCell;

use crate::context::Context;
use crate::fixture::Capability::{
    self, Clock, Fencing, Proxies, Queue, Results, Servers, Shared, Tickets, Url,
};
use crate::fixture::{Files, Fixture, Memory, Redis, Route, Start};
use crate::suite::Test;

const ALL: &[Capability] = &[
    Queue, Shared, Fencing, Results, Tickets, Servers, Proxies, Url,
];

/// The capabilities of etcd and ZooKeeper. These stores don't support tickets, because only the
/// process that acquired a lock can renew it.
const WITHOUT_TICKETS: &[Capability] = &[Queue, Shared, Fencing, Results, Servers, Proxies, Url];

fn stores() -> Vec<Store> {
    let mut stores = vec![
        Store::new(
            "memory",
            &[Queue, Shared, Fencing, Results, Tickets],
            async |_| Memory::default(),
        ),
        Store::new(
            "file",
            &[Queue, Shared, Fencing, Results, Tickets, Url],
            async |_| Files(Folder::new()),
        ),
        Store::redis("redis", ALL, Options::default()),
    ];
    if cfg!(feature = "redis") {
        stores.extend([
            Store::new(REPLICATED, ALL, Redis::replicated).variant_of("redis"),
            Store::new("sentinel", ALL, Redis::sentinel).variant_of("redis"),
            Store::new("cluster", ALL, Redis::cluster).variant_of("redis"),
            Store::new("redlock", &[Fencing, Servers, Proxies, Url], Redis::redlock)
                .variant_of("redis"),
            Store::redis("valkey", ALL, Options::default().valkey()).variant_of("redis"),
            Store::redis("redis8", ALL, Options::default().redis_8()).variant_of("redis"),
        ]);
    }
    #[cfg(feature = "postgres")]
    stores.extend([
        Store::new("postgres", ALL, fixture::postgres::Postgres::single),
        Store::new("pgbouncer", ALL, fixture::postgres::Postgres::pooled).variant_of("postgres"),
    ]);
    #[cfg(feature = "mysql")]
    stores.push(Store::new("mysql", ALL, fixture::mysql::Mysql::start));
    #[cfg(feature = "etcd")]
    stores.push(Store::new(
        "etcd",
        WITHOUT_TICKETS,
        fixture::etcd::Etcd::start,
    ));
    #[cfg(feature = "zookeeper")]
    stores.push(Store::new(
        "zookeeper",
        WITHOUT_TICKETS,
        fixture::zookeeper::ZooKeeper::start,
    ));
    #[cfg(feature = "kubernetes")]
    stores.push(Store {
        is_missing: harness::kubernetes::is_missing(),
        ..Store::new(
            "kubernetes",
            &[Fencing, Results, Servers, Proxies, Url],
            fixture::kubernetes::Kubernetes::start,
        )
    });
    stores
}

/// Redis with `replica_acks`. It only runs the table of paused calls, because `tests/it` has the other
/// tests of that setting.
const REPLICATED: &str = "replicated";

/// With `BEHAVIOR_SAMPLE=true`, store variants such as Sentinel and pgbouncer run only these tests.
/// Together, the tests cover every request type, an outage and a restart.
const SAMPLE: &[&str] = &[
    "store::conformance",
    "store::declared_capabilities_match_what_the_store_supports",
    "renewal::renewals_keep_every_kind_of_lock_held_beyond_its_ttl",
    "loss::stale_release_does_not_free_the_next_holders_lock",
    "exclusion::concurrent_callers_never_hold_a_lock_in_conflicting_modes_at_the_same_time",
    "exclusion::only_one_of_two_racing_callers_gets_the_lock_unless_both_use_the_same_shared_mode",
    "queue::waiters_in_different_modes_are_served_in_arrival_order",
    "multi_key::calls_that_list_keys_in_opposite_orders_do_not_deadlock",
    "multi_key::transfers_with_a_hot_key_exclude_each_other",
    "fencing::tokens_increase_after_release_and_expiry",
    "idempotent::all_waiters_receive_the_first_calls_result",
    "at_most_once::crash_leaves_the_key_in_doubt",
    "at_most_once::an_error_marked_as_definite_does_not_leave_the_key_in_doubt",
    "at_most_once::a_result_found_by_the_recover_callback_is_saved",
    "at_most_once::a_successful_call_leaves_no_in_progress_marker_behind",
    "at_most_once::a_successful_call_takes_two_to_four_requests",
    "doubts::only_in_doubt_keys_are_listed",
    "unmarked_calls::a_key_in_doubt_rejects_the_call_however_it_asks_for_the_lock",
    "unmarked_calls::the_check_takes_at_most_one_request",
    "jobs::a_failed_run_is_recorded",
    "jobs::a_job_can_be_triggered_and_paused_from_another_process",
    "paused::a_paused_command_that_lost_a_race_does_not_block_its_job",
    "standby::a_standby_polls_about_once_a_second",
    "standby::three_candidates_become_leader_one_after_another",
    "names::a_process_switches_to_the_new_server_after_a_dns_change",
    "needs::work_does_not_start_if_a_required_permission_is_missing",
    "bystanders::calls_that_give_up_on_a_slow_store_do_not_make_other_calls_fail",
    "outages::acquire_and_release_return_store_errors_during_an_outage",
    "outages::locks_and_fencing_tokens_survive_a_server_restart",
    "silence::renewals_recover_from_a_pool_of_dead_connections",
    "status::status_reports_holders_and_waiters",
    "revoke::a_revoked_lock_stays_held_until_its_holder_releases_it",
    "revoke::an_unknown_token_revokes_nothing",
    "tickets::tickets_either_work_or_are_rejected_as_unsupported",
    "tickets::only_one_of_many_concurrent_attempts_to_resume_a_lock_succeeds",
    #[cfg(feature = "all-stores")]
    "command::migrate_reports_the_schema_and_doctor_confirms_the_permissions",
];

/// Name prefixes of the tests that mainly exercise distlock's store-independent engine. With
/// `BEHAVIOR_SAMPLE=true`, only the memory and Redis stores run all of them.
const ENGINE: &[&str] = &[
    "nesting::",
    "on_drop::",
    "reentrancy::",
    "blocking::",
    "runtimes::",
    "release::",
    "queue::local_",
    "store::invalid_",
];

/// The tests in [`ENGINE`] that run on every store anyway, because their behavior depends on the
/// store.
const ENGINE_SAMPLE: &[&str] = &[
    // These tests depend on how each store manages its connections, tasks or threads.
    "runtimes::leases_are_renewed_even_if_their_runtime_shuts_down_or_is_blocked",
    "runtimes::a_guard_dropped_outside_a_runtime_releases_its_lock",
    "runtimes::shutting_down_a_runtime_releases_the_locks_of_its_tasks",
    "runtimes::a_manager_still_works_after_the_runtime_that_built_it_shuts_down",
    "runtimes::a_waiter_on_a_blocked_runtime_does_not_block_later_waiters",
    "runtimes::the_number_of_connections_stays_within_limits_when_many_runtimes_share_a_manager",
    "blocking::blocking_and_async_calls_exclude_each_other_with_or_without_a_runtime",
    "release::shutdown_frees_only_its_own_locks",
    // These tests cover requests that few other tests send: fetching another fencing token, saving
    // a result under a lock that is already held, and keeping a queue position.
    "reentrancy::fencing_tokens_increase_across_nested_calls",
    "reentrancy::a_nested_call_cannot_get_a_fencing_token_for_a_lost_lock",
    "reentrancy::nested_result_is_saved_whether_or_not_the_outer_call_holds_its_key",
    "queue::local_waiter_keeps_its_place_in_the_queue_when_the_waiter_ahead_of_it_times_out",
];

/// The stores that run the table of late requests. The others have no network, or use the same
/// client code as one of these.
const INTERCEPTED: &[&str] = &[
    "redis",
    "cluster",
    "redlock",
    "postgres",
    "mysql",
    "etcd",
    "zookeeper",
    "kubernetes",
];

/// The modules with tests that wait for half a minute or more.
const LONG_WAITS: &[&str] = &[
    "::names::",
    "::bystanders::",
    "::outages::",
    "::aging::",
    "::renewal::",
    "::loss::",
];

/// The name prefix of the tests that only run on Linux, because they listen on 127.0.0.2 and
/// override `getaddrinfo`.
const NEEDS_LINUX: &str = "names::";

/// The number of tests to run in parallel. This can far exceed the number of cores, because tests
/// spend most of their time waiting. [`admission`] keeps the machine from being overloaded.
const THREADS: usize = 24;

fn main() -> ExitCode {
    if let Some((role, arguments)) = harness::process::role() {
        if role == "replica" {
            suite::jobs::replica(&arguments);
        } else {
            suite::leader::candidate(&arguments);
        }
        return ExitCode::SUCCESS;
    }
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(THREADS);
    for name in [SAMPLE, ENGINE, ENGINE_SAMPLE].concat() {
        let is_prefix = ENGINE.contains(&name);
        let matches = |test| name_of(test) == name || is_prefix && name_of(test).starts_with(name);
        assert!(
            suite::all().any(matches),
            "a sample names `{name}`, which doesn't exist"
        );
    }
    let mut stores = stores();
    // `BEHAVIOR_STORE` selects a store together with its variants, which a filter on test names
    // can't do.
    if let Ok(family) = std::env::var("BEHAVIOR_STORE") {
        stores.retain(|store| store.family == family);
        assert!(
            !stores.is_empty(),
            "this build has no store `{family}`; postgres, mysql, etcd, zookeeper and kubernetes need the feature of their name"
        );
    }
    if !cfg!(target_os = "linux") {
        eprintln!("the tests in `{NEEDS_LINUX}` need Linux, so they can't run");
    }
    let trials = schedule(stores);
    // Build the binary up front, because the build may take longer than a test's timeout.
    #[cfg(feature = "all-stores")]
    if !arguments.list
        && trials
            .iter()
            .any(|it| it.name().contains("::command::") && !arguments.is_filtered_out(it))
    {
        binary::prepare();
    }
    libtest_mimic::run(&arguments, trials).exit_code()
}

/// Returns a test's name without its store, such as `store::conformance`.
fn name_of(test: &Test) -> &'static str {
    test.path.trim_start_matches("behavior::suite::")
}

fn is_set(variable: &str) -> bool {
    std::env::var(variable).is_ok_and(|value| value == "true")
}

/// Orders the tests to balance the load. Each store's tests are spread evenly over the run, and
/// each store begins at a different point in the test list. Tests with long waits are moved
/// earlier, so that they don't hold up the end of the run.
fn schedule(stores: Vec<Store>) -> Vec<Trial> {
    let (count, mut all) = (stores.len(), Vec::new());
    for (index, mut trials) in stores.into_iter().map(Store::trials).enumerate() {
        let length = trials.len();
        trials.rotate_left(index * length / count);
        for (position, trial) in trials.into_iter().enumerate() {
            let is_long = LONG_WAITS
                .iter()
                .any(|module| trial.name().contains(module));
            let last_start = if is_long { 700 } else { 1_000 };
            all.push((last_start * position / length, trial));
        }
    }
    all.sort_by_key(|(position, _)| *position);
    all.into_iter().map(|(_, trial)| trial).collect()
}

struct Store {
    name: &'static str,
    capabilities: &'static [Capability],
    is_missing: bool,
    /// The name of the base store, if this store is a variant with a different topology or server.
    /// Otherwise, this is the store's own name.
    family: &'static str,
    start: Arc<Start>,
    /// The shared servers. They start with the store's first test and stop after its last.
    shared: OnceCell<Arc<dyn Fixture>>,
}

impl Store {
    fn new<F: Future<Output: Fixture> + 'static>(
        name: &'static str,
        capabilities: &'static [Capability],
        start: impl Fn(Route) -> F + Send + Sync + 'static,
    ) -> Store {
        let start = Arc::new(move |route| {
            start(route)
                .map(|fixture| Arc::new(fixture) as Arc<dyn Fixture>)
                .boxed_local()
        });
        Store {
            name,
            capabilities,
            is_missing: false,
            family: name,
            start,
            shared: OnceCell::new(),
        }
    }

    fn redis(name: &'static str, capabilities: &'static [Capability], options: Options) -> Store {
        let is_missing = options.is_missing();
        Store {
            is_missing,
            ..Store::new(name, capabilities, move |route| {
                Redis::single(options.clone(), route)
            })
        }
    }

    fn variant_of(self, family: &'static str) -> Store {
        Store { family, ..self }
    }

    fn trials(self) -> Vec<Trial> {
        // In CI, tests fail instead of being skipped if their server is missing. The exception is
        // the Redis server, which is optional in a build without the `redis` feature.
        let is_required = is_set("CI") && (self.name != "redis" || cfg!(feature = "redis"));
        if self.is_missing && !is_required {
            eprintln!(
                "the server of `{}` is missing or too old, so its tests can't run; see CONTRIBUTING.md",
                self.name
            );
            return Vec::new();
        }

        let is_sampled = is_set("BEHAVIOR_SAMPLE");
        let tests: Vec<_> = suite::all()
            .filter(|test| self.supports(test))
            .filter(|test| {
                // The table of late requests samples its own cases.
                if name_of(test).starts_with("late::") {
                    return INTERCEPTED.contains(&self.name);
                }
                if self.name == REPLICATED {
                    return name_of(test).starts_with("paused::");
                }
                !is_sampled || self.samples(name_of(test))
            })
            .collect();
        let store = Arc::new(self);
        tests
            .into_iter()
            .map(|test| store.clone().trial(test))
            .collect()
    }

    fn supports(&self, test: &Test) -> bool {
        let has = |need: &Capability| *need == Clock || self.capabilities.contains(need);
        test.needs.iter().all(has)
            && (cfg!(target_os = "linux") || !name_of(test).starts_with(NEEDS_LINUX))
    }

    /// Whether this test races a real clock.
    fn races_a_clock(&self, test: &Test) -> bool {
        // The runtime's unit tests check the memory store's conformance on virtual time.
        test.needs.contains(&Clock)
            || self.name == "memory" && name_of(test) == "store::conformance"
    }

    /// Whether the store runs this test with `BEHAVIOR_SAMPLE=true`.
    fn samples(&self, test: &str) -> bool {
        if self.family != self.name {
            return SAMPLE.contains(&test);
        }
        let is_of_engine = ENGINE.iter().any(|prefix| test.starts_with(prefix));
        !is_of_engine || ["memory", "redis"].contains(&self.name) || ENGINE_SAMPLE.contains(&test)
    }

    fn trial(self: Arc<Store>, test: &'static Test) -> Trial {
        let name = format!("{}::{}", self.name, name_of(test));
        let is_ignored = self.races_a_clock(test);

        // Name the thread, so that a panic message shows which test it came from.
        let thread = std::thread::Builder::new().name(name.clone());
        let run = move || {
            thread
                .spawn(move || self.run(test))?
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            Ok(())
        };
        Trial::test(name, run).with_ignored_flag(is_ignored)
    }

    #[tokio::main(flavor = "current_thread")]
    async fn run(&self, test: &Test) {
        assert!(
            !self.is_missing,
            "the server is missing or too old; `cargo xtask needs` installs it"
        );
        admission::admit();

        // The harness only counts the test that starts a shared server.
        match self.name {
            "postgres" | "pgbouncer" => count_server(CappedServer::Postgres),
            "sentinel" | "cluster" | "mysql" | "etcd" | "zookeeper" | "kubernetes" => {
                count_server(CappedServer::Heavy);
            }
            _ => {}
        }

        let fixture = self.fixture_for(test).await;
        let cx = Context::new(fixture, self.capabilities, self.start.clone()).await;
        tokio::select! {
            biased;
            () = cx.locks.scope((test.run)(&cx)) => {}
            () = cx.hangs() => panic!("the test hangs"),
        }
        cx.assert_nothing_is_left().await;
    }

    async fn fixture_for(&self, test: &Test) -> Arc<dyn Fixture> {
        if test.needs.contains(&Servers) {
            return (self.start)(Route::Proxied).await;
        }

        let shared = self
            .shared
            .get_or_init(|| (self.start)(Route::Direct))
            .await;
        if !test.needs.contains(&Proxies) {
            return shared.clone();
        }

        match shared.behind_new_proxies().await {
            Some(fixture) => fixture,
            None => (self.start)(Route::Proxied).await,
        }
    }
}
