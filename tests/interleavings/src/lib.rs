//! Compiles the runtime's hand-written synchronization with loom's mutex and atomics.
//!
//! The files under test are included from `distlock-runtime/src`, unchanged. They import their
//! mutex and atomics from `crate::base::sync`, which in this crate exports loom's types. This avoids
//! `--cfg loom`, which would rebuild every dependency.
//!
//! `base`, `builtin`, `lease` and `store` mirror the runtime's modules. In each of them, a
//! `mod name;` declaration includes a real source file, and everything else is a stub.
#![cfg(not(test))]
#![allow(
    clippy::missing_panics_doc,
    reason = "a panic is how a test reports a failure"
)]

// Alias this crate as `redis`, so that the included files import the stubs in `redis_stub.rs`.
extern crate self as redis;

mod base;
mod builtin;
mod lease;
mod redis_stub;
pub mod socket;
mod store;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

pub use self::lease::Lease;
use self::lease::LostReason;
use self::redis_stub::{Cmd, RedisError, Value, parse_redis_value};

/// Runs `model` once for each interleaving of its threads, and returns the number of runs.
pub fn explore(model: impl Fn() + Send + Sync + 'static) -> usize {
    // Ignore any limits that loom's environment variables set.
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = None;
    builder.max_permutations = None;
    builder.max_duration = None;

    let runs = Arc::new(AtomicUsize::new(0));
    let counter = runs.clone();
    builder.check(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        model();
    });

    let runs = runs.load(Ordering::Relaxed);
    assert!(runs > 1, "loom found nothing to interleave");
    runs
}
