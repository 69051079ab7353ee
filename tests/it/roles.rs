//! Maps each role name to the function that a child process runs for that role. See
//! `harness::process`.

use crate::http;
use crate::locking::{blocking, process_exit};
use crate::manager::{forks, misuse, tenants};
use crate::stores::file;
#[cfg(feature = "postgres")]
use crate::stores::postgres;
#[cfg(feature = "redis")]
use crate::stores::redis;

type Role = fn(&[&str]);

const ROLES: &[(&str, Role)] = &[
    ("blocking: tool", blocking::tool),
    #[cfg(feature = "redis")]
    ("clocks: hold", redis::clocks::hold_all_modes),
    ("file: work within limits", file::limits::work_within_limits),
    ("forks: install", forks::install),
    ("forks: inside a lock", forks::inside_a_lock),
    #[cfg(feature = "fast-rng")]
    ("forks: draw tokens", forks::draw_tokens),
    #[cfg(feature = "grpc")]
    ("hang-ups: serve", http::hang_ups::servers::serve),
    ("http: serve", http::service::serve),
    (
        "http: serve with max_hold",
        http::service::serve_with_max_hold,
    ),
    #[cfg(feature = "postgres")]
    ("http: serve with sqlx", http::sqlx::serve),
    ("misuse: await twice", misuse::await_twice),
    ("misuse: install twice", misuse::install_twice),
    #[cfg(feature = "loggers")]
    ("observing: hang up", crate::observing::hang_up::serve),
    #[cfg(feature = "metrics")]
    (
        "observing: lock with a broken recorder",
        crate::observing::broken::lock_with_a_broken_recorder,
    ),
    #[cfg(feature = "loggers")]
    ("observing: serve", crate::observing::service::serve),
    #[cfg(feature = "redis")]
    (
        "observing: wait with a broken logger",
        crate::observing::panics::wait_with_a_broken_logger,
    ),
    #[cfg(feature = "postgres")]
    ("postgres: pay orders", postgres::payments::pay_orders),
    #[cfg(feature = "postgres")]
    ("postgres: from env", postgres::connecting::from_env),
    #[cfg(all(feature = "postgres", feature = "mysql"))]
    (
        "provider: lock and report",
        crate::manager::provider::lock_and_report,
    ),
    ("process exit", process_exit::exit),
    #[cfg(feature = "redis")]
    (
        "redis: hold until input",
        redis::full_memory::hold_until_input,
    ),
    #[cfg(feature = "redis")]
    (
        "sentinel: lock on input",
        redis::sentinel::failover::lock_on_input,
    ),
    #[cfg(feature = "tls")]
    ("tls: lock once", redis::tls::lock_once),
    (
        "warnings: install",
        crate::manager::warnings::install_in_memory,
    ),
    ("tenants: bill", tenants::bill),
];

/// Runs the function that `ROLES` lists under `name`.
fn run_role(name: &str, arguments: &[&str]) {
    match ROLES.iter().find(|(known, _)| *known == name) {
        Some((_, role)) => role(arguments),
        None => panic!("no role `{name}`"),
    }
}

/// The entry point of a child process. It does nothing in an ordinary test run.
#[test]
fn child_entry() {
    let Some((role, arguments)) = harness::process::role() else {
        return;
    };
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    // Finish the line that libtest started with `test ... `.
    println!();
    run_role(&role, &arguments);
}
