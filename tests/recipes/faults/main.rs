//! Tests that the code in the manual preserves an application's invariants, such as a total
//! balance, even if a fault interrupts any of its SQL statements or requests. `scenario.rs`
//! describes how the faults are injected.
//!
//! Each module runs the code and the SQL from one page of the manual, along with deliberately
//! flawed variants that the same checks must catch. Pass `--show-output` to see the effect of each
//! fault.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic is how a test says what broke"
)]

/// Includes a code sample that `build.rs` has copied from the manual. For example, `"cron-jobs-2"`
/// is the second Rust block under the heading "Cron jobs". For pages outside `docs/recipes`, use
/// the file name instead of a heading.
macro_rules! sample {
    ($name:literal) => {
        include!(concat!(std::env!("OUT_DIR"), "/", $name, ".rs"));
    };
}

/// Returns the SQL blocks of a recipe or page. The name has the same form as in `sample!`.
macro_rules! tables {
    ($name:literal) => {
        include_str!(concat!(std::env!("OUT_DIR"), "/", $name, ".sql"))
    };
}

/// Turns an expression into a [`scenario::Call`].
macro_rules! call {
    ($future:expr) => {
        || Box::pin(async { $future.await.map(drop).map_err(anyhow::Error::from) })
    };
}

/// Defines a module's tests. Each entry names a scenario, the stores to run it on, and the faults
/// that are expected to break its invariant. The test fails unless exactly those faults break it.
macro_rules! scenarios {
    ($($name:ident: $scenario:expr, on $($store:ident)and+, broken by $faults:tt;)+) => {
        /// Lets the child process look up a scenario by the name of its test module.
        pub(crate) const ALL: &[(&str, crate::scenario::Scenario)] =
            &[$((concat!(module_path!(), "::", stringify!($name)), $scenario)),+];

        $(mod $name {
            #[allow(unused_imports, clippy::enum_glob_use, reason = "only some tests name faults")]
            use crate::scenario::Fault::*;

            $(#[tokio::test]
            async fn $store() {
                let store = crate::store::Store::$store().await;
                assert_eq!(crate::scenario::breaking_faults(module_path!(), store).await, $faults);
            })+
        })+
    };
}

mod scenario;
mod roles;
mod replica;
mod store;
mod provider;

mod payments;
mod intents;
mod keyless;
mod stripe;
mod transfers;
mod stock;
mod ledger;
mod seats;
mod deposits;
mod queue;
mod fees;
mod fencing;
mod leader;
mod import;
mod tokens;
mod prices;
#[cfg(feature = "recipe-rates")]
mod rates;

// These two samples define `begin` and `begin_fenced`, which the other recipes call.
sample!("protect-your-data-1");
sample!("fencing-tokens-2");

fn find_scenario(name: &str) -> scenario::Scenario {
    let modules = [
        payments::ALL,
        intents::ALL,
        keyless::ALL,
        transfers::ALL,
        stock::ALL,
        seats::ALL,
        deposits::ALL,
        fees::ALL,
        ledger::ALL,
        fencing::ALL,
        leader::ALL,
        import::ALL,
        tokens::ALL,
        prices::ALL,
    ];
    let mut scenarios = modules.into_iter().flatten();
    scenarios.find(|(found, _)| *found == name).unwrap().1
}
