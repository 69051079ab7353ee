//! The implementation of the `distlock` crate.
//!
//! Use `distlock` instead of depending on this crate directly. It adds the attribute macros and the
//! documentation.

#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]
// The table of generated functions expands one argument at a time.
#![cfg_attr(test, recursion_limit = "256")]
#![cfg_attr(
    test,
    allow(
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::panic,
        clippy::indexing_slicing
    )
)]

// distlock is added to programs that already exist, so it must not install a signal handler, panic
// hook, log subscriber or metrics recorder. It also must not change environment variables, the
// umask or resource limits.

// The layers, from the bottom up. Each layer imports only the layers listed before it.
//
// Rustdoc lists a type's `impl` blocks in the order of the `mod` lines. With this order, each API
// page shows the type's own methods before those that higher layers add.
mod base;
pub mod store;
mod types;
mod builtin;
mod events;
mod request;
mod admission;
mod lease;
mod queue;
mod call;
mod manager;
#[cfg(feature = "idempotent")]
mod jobs;
mod operator;
#[doc(hidden)]
pub mod private;

// These modules may import any layer, but no layer imports them.
#[cfg(feature = "conformance")]
pub mod conformance;
#[cfg(feature = "test-util")]
pub mod test_util;

// The simulation replaces this crate's clock and tasks, so it is compiled with the unit tests.
#[cfg(test)]
#[path = "../../tests/sim/mod.rs"]
mod sim;

pub use builtin::{Credentials, KeyLayout, MemoryStore, ServerCheck, StoreConfig, record};
#[cfg(feature = "idempotent")]
pub use call::track_replay;
pub use call::{BlockingGuard, LockGuard};
pub use events::{LockEvent, LockEventKind};
#[cfg(feature = "idempotent")]
pub use jobs::{
    JobOutcome, JobPause, JobProblem, JobRun, JobRunStatus, JobStatus, Schedule, TriggeredRun,
};
pub use lease::Lease;
#[cfg(feature = "postgres")]
pub use manager::transaction as postgres;
#[cfg(feature = "idempotent")]
pub use manager::{
    AtMostOnceRequest, FinishOnDrop, IdempotentRequest, Named, Unnamed, finish_on_drop,
};
pub use manager::{
    Config, DetachableRequest, LockList, LockManager, LockManagerBuilder, LockRequest, OnDrop,
};
pub use store::fence::FencingToken;
pub use store::{Finding, Holder, LockMode, LockStatus, SavedResult, Severity, Waiter};
pub use types::backoff::Backoff;
#[cfg(feature = "idempotent")]
pub use types::doubt::{Doubt, Recovery};
pub use types::error::{LockError, LostReason};
pub use types::key::Key;
pub use types::options::{Mode, OnLost, Release};
#[cfg(feature = "idempotent")]
pub use types::ticket::Ticket;
#[cfg(fuzzing)]
pub use {builtin::fuzz as fuzz_stores, call::at_most_once::fuzz as fuzz_calls};
