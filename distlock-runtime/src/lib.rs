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

mod compat;
#[doc(hidden)]
pub mod private;
#[cfg(feature = "postgres")]
pub mod postgres;
mod revoke;
mod forget;
#[cfg(feature = "idempotent")]
mod jobs;
mod manager;
mod call;
mod queue;
mod lease;
mod admission;
mod request;
mod events;
pub mod record;
pub mod store;
mod stores;
#[cfg(feature = "conformance")]
pub mod conformance;
#[cfg(feature = "test-util")]
pub mod test_util;
#[cfg(feature = "idempotent")]
mod doubt;
mod error;
mod text;
mod log_once;
mod options;
mod key;
mod backoff;
mod fence;
mod token;
mod gauge;
mod clock;
mod task;
mod erased;
mod sync;
#[cfg(test)]
mod sim;

pub use backoff::Backoff;
#[cfg(feature = "idempotent")]
pub use call::track_replay;
pub use call::{BlockingGuard, LockGuard};
#[doc(hidden)]
#[allow(deprecated)]
pub use compat::backend;
#[cfg(feature = "idempotent")]
pub use doubt::{Doubt, Recovery};
pub use error::{LockError, LostReason};
pub use events::{LockEvent, LockEventKind};
pub use fence::FencingToken;
#[cfg(feature = "idempotent")]
pub use jobs::{
    JobOutcome, JobPause, JobProblem, JobRun, JobRunStatus, JobStatus, Schedule, TriggeredRun,
};
pub use key::Key;
pub use lease::Lease;
#[cfg(feature = "idempotent")]
pub use manager::{AtMostOnceRequest, FinishOnDrop, IdempotentRequest, finish_on_drop};
pub use manager::{
    Config, DetachableRequest, LockList, LockManager, LockManagerBuilder, LockRequest, OnDrop,
};
pub use options::{Mode, OnLost, Release};
pub use store::{Finding, Holder, LockMode, LockStatus, SavedResult, Severity, Waiter};
pub use stores::{Credentials, KeyLayout, MemoryStore, ServerCheck, StoreConfig};
#[cfg(fuzzing)]
pub use {call::at_most_once::fuzz as fuzz_calls, stores::fuzz as fuzz_stores};
