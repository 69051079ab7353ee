//! Contains the types behind the crate `distlock`. Use that crate: it adds the attribute and the
//! documentation.

#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(
    test,
    allow(
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::panic,
        clippy::indexing_slicing
    )
)]

// The layers, from the top down. Each imports only those below it.
#[doc(hidden)]
pub mod private;
mod operator;
#[cfg(feature = "idempotent")]
mod jobs;
mod manager;
mod call;
mod queue;
mod lease;
mod admission;
mod request;
mod events;
mod builtin;
mod types;
pub mod store;
mod base;

// These see all layers, and no layer imports them.
mod compat;
#[cfg(feature = "conformance")]
pub mod conformance;
#[cfg(feature = "test-util")]
pub mod test_util;
#[cfg(test)]
mod sim;

pub use builtin::{Credentials, KeyLayout, MemoryStore, ServerCheck, StoreConfig, record};
#[cfg(feature = "idempotent")]
pub use call::track_replay;
pub use call::{BlockingGuard, LockGuard};
#[doc(hidden)]
#[allow(deprecated)]
pub use compat::backend;
pub use events::{LockEvent, LockEventKind};
#[cfg(feature = "idempotent")]
pub use jobs::{
    JobOutcome, JobPause, JobProblem, JobRun, JobRunStatus, JobStatus, Schedule, TriggeredRun,
};
pub use lease::Lease;
#[cfg(feature = "postgres")]
pub use manager::transaction as postgres;
#[cfg(feature = "idempotent")]
pub use manager::{AtMostOnceRequest, FinishOnDrop, IdempotentRequest, finish_on_drop};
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
#[cfg(fuzzing)]
pub use {builtin::fuzz as fuzz_stores, call::at_most_once::fuzz as fuzz_calls};
