//! distlock is a distributed lock for async functions, across all your processes and machines. You
//! add an attribute, and a store such as Redis, PostgreSQL or etcd keeps locks and results.
//!
//! - [`#[distributed_lock]`](macro@distributed_lock) runs one call at a time for each key.
//! - [`#[once]`](macro@once) also returns the first result to retries, and doesn't repeat the work
//!   after a crash.
//! - [`#[scheduled]`](macro@scheduled) runs a job at each due time, on one of your replicas.
//!
//! ```no_run
//! use distlock::{LockError, LockManager, distributed_lock, once};
//!
//! #[distributed_lock(key = "parcel:<id>", ttl = "5s", wait = "10s")]
//! async fn ship(id: u64) -> Result<(), LockError> {
//!     Ok(()) // at most one call for each `id` is here at a time
//! }
//!
//! // For 24 hours, retries get the first receipt.
//! #[once(key = "order:<id>", recover = find_charge(id), settle = "20s", max_hold = "2m")]
//! async fn pay(id: u64, cents: u64) -> Result<String, LockError> {
//!     todo!("charge the card, and return the receipt")
//! }
//!
//! // Runs only after an interrupted attempt.
//! async fn find_charge(id: u64) -> Result<Option<String>, LockError> {
//!     todo!("ask the provider for this order's receipt")
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), LockError> {
//!     let locks = LockManager::connect("redis://127.0.0.1").await?;
//!     locks.install()?; // all annotated functions of this process use it from now on
//!     println!("{}", pay(42, 1200).await?);
//!     ship(42).await
//! }
//! ```
//!
//! # I want to ..
//!
//! | .. | Look at |
//! |---|---|
//! | know all arguments | [`distributed_lock`](macro@distributed_lock#arguments) |
//! | connect to Redis, Sentinel, a cluster, several servers, PostgreSQL, MySQL, etcd, ZooKeeper, Kubernetes or a folder | [`LockManagerBuilder::url`] |
//! | share a lock with existing Redis code | [`LockManagerBuilder::keys`] |
//! | take the settings from the environment or a file | [`LockManagerBuilder::env`], [`Config`] |
//! | do some work once, and return its result to repeated calls | [`once`](macro@once), [idempotent calls](macro@distributed_lock#idempotent-calls) |
//! | keep a crash from repeating work | [interrupted calls](macro@distributed_lock#interrupted-calls), [`LockManager::doubts`] |
//! | answer requests with an `Idempotency-Key` once | the module `http` |
//! | finish the work when its caller leaves | [`OnDrop`] |
//! | do blocking work under the lock | [`Lease::spawn_blocking`] |
//! | let the work be done again | [`LockManager::forget`], [`key!`] |
//! | lock without the attribute | [`LockManager::lock`] |
//! | know why a call failed | [`LockError`] |
//! | keep a late writer from overwriting newer data | [`FencingToken`] |
//! | see whether the lock is still held | [`Lease`] |
//! | let several calls hold the lock | [`Mode`], [`LockRequest::permits`] |
//! | see who holds a lock, or take it from its holder | [`LockManager::status`], [`LockManager::list`], [`LockManager::revoke`] |
//! | elect a leader | [`LockRequest::lead`] |
//! | check the store's settings | [`LockManager::diagnose`] |
//! | be told of everything that happens to locks | [`LockManagerBuilder::listener`] |
//! | keep locks somewhere else | [`record`], [`store`] |
//!
//! # Cargo features
//!
//! - `idempotent`, on by default: saved results, `#[once]` and `#[scheduled]`. It needs the crates
//!   `serde`, `serde_json` and `sha2`.
//! - `cron`: cron expressions and time zones for scheduled jobs.
//! - `tower`: a layer for the header `Idempotency-Key`.
//! - `tls`: `rediss://` URLs.
//! - `postgres`: `postgres://` URLs, and locks in transactions. It includes `tls`.
//! - `mysql`: `mysql://` URLs, for MySQL and MariaDB. It includes `tls`.
//! - `file`, on by default: `file://` URLs, for the processes of one machine.
//! - `etcd`, `zookeeper`, `kubernetes`: the URLs of these stores. `etcd` and `kubernetes` include
//!   `tls`.
//! - `zookeeper-tls`: `zookeepers://` URLs. It needs a C compiler.
//! - `tls-no-provider`, `postgres-no-provider`, `mysql-no-provider`, `etcd-no-provider`,
//!   `kubernetes-no-provider`, `zookeeper-tls-no-provider`: the same without `ring`. TLS then uses
//!   the rustls provider that your application has installed.
//! - `metrics`: counters and histograms through the crate `metrics`.
//! - `test-util`: locks in memory that fail on demand, crashes, virtual time, and `assert_locked!`.
//! - `conformance`: the tests that every store must pass.
//!
//! # Guides
//!
//! The folder `docs/` in this crate's source has a tutorial, a glossary, and guides on locks,
//! existing services, payments, scheduled jobs, production, monitoring, testing and troubleshooting.

#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(feature = "tower")]
pub mod http;
#[cfg(feature = "postgres-no-provider")]
pub mod postgres;

pub use distlock_macros::distributed_lock;
#[cfg(feature = "idempotent")]
pub use distlock_macros::{once, scheduled};
pub use distlock_runtime::{
    Backoff, BlockingGuard, Config, Credentials, DetachableRequest, FencingToken, Finding, Holder,
    Key, KeyLayout, Lease, LockError, LockEvent, LockEventKind, LockGuard, LockList, LockManager,
    LockManagerBuilder, LockMode, LockRequest, LockStatus, LostReason, MemoryStore, Mode, OnDrop,
    OnLost, Release, SavedResult, ServerCheck, Severity, StoreConfig, Waiter, record, store,
};

#[cfg(feature = "conformance")]
pub use distlock_runtime::conformance;
#[cfg(feature = "idempotent")]
pub use distlock_runtime::{
    AtMostOnceRequest, Doubt, IdempotentRequest, JobOutcome, JobPause, JobProblem, JobRun,
    JobRunStatus, JobStatus, Schedule, TriggeredRun, track_replay,
};
#[cfg(feature = "test-util")]
pub use distlock_runtime::{assert_locked, test_util};

/// Makes the [`Key`] that the attribute makes of the same template, for [`LockManager::forget`] and
/// [`LockManager::lock`].
///
/// Placeholders name variables in scope. Unlike `format!`, this percent-encodes their values as the
/// attribute does.
///
/// # Errors
///
/// [`LockError::InvalidKey`] if a value is empty, or the key is too long.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), distlock::LockError> {
/// # let locks = distlock::LockManager::in_memory();
/// let code = "50%off";
/// let key = distlock::key!("coupon:<code>")?;
/// assert_eq!(key.as_str(), "coupon:50%25off");
/// locks.forget(key).await?;
/// # Ok(()) }
/// ```
#[macro_export]
macro_rules! key {
    ($template:literal $(,)?) => {
        $crate::__key!($crate, $template)
    };
}

#[doc(hidden)]
pub use distlock_macros::key as __key;
#[doc(hidden)]
pub use distlock_runtime::private as __private;

#[doc(hidden)]
#[allow(deprecated)]
pub use distlock_runtime::backend;

#[doc(hidden)]
#[deprecated(note = "read docs/stores/redis.md")]
pub mod topologies {}

#[doc(hidden)]
#[deprecated(note = "read docs/guides/monitoring.md")]
pub mod observability {}

/// Compiles the examples in the documents as doc tests, and runs those that need no server.
#[cfg(doctest)]
mod documents {
    macro_rules! documents {
        ($($name:ident: $path:literal,)*) => {
            $(#[doc = include_str!(concat!("../", $path))] struct $name;)*
        };
    }

    documents! {
        Readme: "README.md",
        Tutorial: "docs/tutorial.md",
        HowItWorks: "docs/how-it-works.md",
        Etcd: "docs/stores/etcd.md",
        Kubernetes: "docs/stores/kubernetes.md",
        ZooKeeper: "docs/stores/zookeeper.md",
        Monitoring: "docs/guides/monitoring.md",
        Production: "docs/guides/production.md",
        Locks: "docs/guides/locks.md",
        LockModes: "docs/guides/lock-modes.md",
        Troubleshooting: "docs/guides/troubleshooting.md",
    }

    #[cfg(feature = "cron")]
    documents! {
        JobsAndLeaders: "docs/guides/jobs-and-leaders.md",
    }

    #[cfg(feature = "tls")]
    documents! {
        Redis: "docs/stores/redis.md",
    }

    #[cfg(feature = "test-util")]
    documents! {
        Testing: "docs/guides/testing.md",
        WithoutAGlobal: "docs/guides/without-a-global.md",
    }

    #[cfg(all(feature = "postgres", feature = "tower"))]
    documents! {
        Payments: "docs/guides/payments.md",
        Postgres: "docs/stores/postgres.md",
    }
}
