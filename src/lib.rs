//! distlock is a distributed lock for async functions, across all your processes and machines. You
//! add an attribute, and a store such as Redis, PostgreSQL or etcd keeps locks and results.
//!
//! - [`#[distributed_lock]`](macro@distributed_lock) runs one call at a time for each key.
//! - [`#[once]`](macro@once) also returns the first result to retries. After a crash, it asks
//!   your `recover` function whether the work was done, instead of just repeating it.
//! - [`#[scheduled]`](macro@scheduled) runs a job on a schedule, on one of your replicas at a time.
//!
//! Most programs need only these attributes, a [`LockManager`] and [`LockError`].
//!
//! ```no_run
//! use distlock::{LockError, LockManager, distributed_lock, once};
//!
//! #[distributed_lock(key = "parcel:<id>", ttl = "5s", wait = "10s")]
//! async fn ship(id: u64) -> Result<(), LockError> {
//!     Ok(()) // at most one call for each `id` is here at a time
//! }
//!
//! // For 24 hours, retries get the first receipt. `wait` is longer than `ttl`, so a retry
//! // outlasts a crashed replica.
//! #[once(
//!     key = "order:<id>",
//!     recover = find_charge(id),
//!     settle = "20s",
//!     ttl = "5s",
//!     wait = "6s",
//!     max_hold = "2m",
//! )]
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
//!     let locks = LockManager::connect("redis://127.0.0.1?prefix=shop:dev:").await?;
//!     locks.install()?; // all annotated functions of this process use it from now on
//!     println!("{}", pay(42, 1200).await?);
//!     ship(42).await
//! }
//! ```
//!
//! A lock is a lease, so a paused process or a failover can break mutual exclusion for a moment. A
//! [`FencingToken`] lets your database refuse the stale holder. `#[once]` needs a store that keeps
//! its data. `docs/guarantees.md` says what holds in each case.
//!
//! # Which item to use
//!
//! ## Connect
//!
//! | Task | Use |
//! |---|---|
//! | connect to a store | [`LockManager::connect`]. [`LockManagerBuilder::url`] lists the URLs |
//! | make the attributes use that connection | [`LockManager::install`] |
//! | set timeouts, defaults or [`Credentials`] | [`LockManagerBuilder`] |
//! | take the settings from the environment or a file | [`LockManagerBuilder::env`], [`Config`] |
//! | create the tables on PostgreSQL or MySQL | [`LockManagerBuilder::migrate`] |
//! | share a lock with existing Redis code | [`LockManagerBuilder::keys`], [`KeyLayout`] |
//! | let running calls finish before the process exits | [`LockManager::shutdown`] |
//!
//! ## Run work under a lock
//!
//! | Task | Use |
//! |---|---|
//! | look up an argument of the attributes | [`distributed_lock`](macro@distributed_lock#arguments) |
//! | find out why a call failed | [`LockError`], [`LostReason`] |
//! | answer an HTTP request with that error | return it from an axum handler, with the feature `tower`. Or use [`LockError::http_status`] and [`LockError::retry_after`] |
//! | see whether the lock is still held | [`Lease`] |
//! | do blocking work under the lock | [`Lease::spawn_blocking`] |
//! | keep a late writer from overwriting newer data | [`FencingToken`] |
//! | finish the work when its caller leaves, or its lock is lost | [`OnDrop`], [`OnLost`] |
//! | finish a `#[once]` function that borrows | `http::FinishLayer` with the feature `tower`, or [`finish_on_drop`] |
//! | use a read-write lock or a semaphore | [`Mode`], [`LockRequest::permits`] |
//! | elect a leader | [`LockRequest::lead`] |
//! | start a job in the background | [`LockManager::spawn_job`] |
//! | run a job whose schedule comes from your configuration | [`LockRequest::schedule`], [`Schedule`] |
//! | return the first result to retries, for work that is safe to repeat | [idempotent calls](macro@distributed_lock#idempotent-calls) |
//! | keep a crash from repeating the work | [`once`](macro@once), [interrupted calls](macro@distributed_lock#interrupted-calls) |
//! | tell a saved result from a first run | [`track_replay`] |
//! | handle the HTTP header `Idempotency-Key` | the module `http`, with the feature `tower` |
//! | commit work and result in one transaction | the module `postgres`, with the feature `postgres` |
//! | test your functions | [`LockManager::in_memory`], and the module `test_util` with the feature `test-util` |
//!
//! **To ask for a read or write lock, use [`Mode`].** [`LockMode`] is how a store describes a lock.
//! You meet it only in a [`Holder`] or a [`Waiter`], and when you write a store.
//!
//! ## Lock without an attribute
//!
//! **Always start with [`LockManager::lock`].** The other three request types are what further
//! options return, so you rarely have to name them. Set the options in the order of this table, and
//! end with `run`.
//!
//! | Call | You get | Use it for |
//! |---|---|---|
//! | [`LockManager::lock`] | [`LockRequest`] | a plain lock. Set `ttl`, `wait` and the like here |
//! | then [`idempotent`](LockRequest::idempotent) | [`IdempotentRequest`] | saving the result for retries |
//! | then [`at_most_once`](IdempotentRequest::at_most_once) | [`AtMostOnceRequest`] | work that a crash must not repeat |
//! | last, [`on_drop`](LockRequest::on_drop) on any of the three | [`DetachableRequest`] | work that finishes when its caller leaves |
//!
//! For a guard instead of `run`, [`LockRequest::acquire`] returns a [`LockGuard`], and
//! [`LockRequest::acquire_blocking`] a [`BlockingGuard`]. [`key!`] makes the same [`Key`] as an
//! attribute's template.
//!
//! ## Operate
//!
//! | Task | Use |
//! |---|---|
//! | see who holds a lock | [`LockManager::status`], [`LockManager::list`], [`LockStatus`] |
//! | take a lock from its holder | [`LockManager::revoke`] |
//! | find interrupted work, and decide what has happened | [`LockManager::doubts`], [`Doubt`], [`LockManager::recover`], [`LockManager::resolve`] |
//! | read an id from the key of interrupted work | [`Doubt::key_part`] |
//! | let finished work run again | [`LockManager::forget`] |
//! | inspect a job | [`LockManager::job_status`], [`JobStatus`] |
//! | trigger, pause or stop a job | [`LockManager::trigger_job`], [`LockManager::pause_job`], [`LockManager::stop_job`] |
//! | check the store's settings | [`LockManager::diagnose`], [`Finding`] |
//! | receive an event for all that happens to locks | [`LockManagerBuilder::listener`], [`LockEvent`] |
//!
//! ## Add a store
//!
//! **If your database has compare-and-swap and a clock, implement [`record::Backend`].**
//! [`record::RecordStore`] turns it into a store with every feature except transactions. Implement
//! [`store::Store`] directly only if that isn't possible, if you want to use the database's own
//! locking commands, or to wrap another store.
//!
//! Either way, pass the store to [`LockManagerBuilder::store`]. You need
//! [`LockManager::register_store`] only to select the store by a URL.
//!
//! # Cargo features
//!
//! Redis needs no feature, and its client is always compiled.
//!
//! | Feature | Adds |
//! |---|---|
//! | `idempotent` (default) | saved results, `#[once]`, `#[scheduled]`, and reading a [`Config`] with serde |
//! | `file` (default) | `file://` URLs, for the processes of one machine |
//! | `postgres`, `mysql`, `etcd`, `kubernetes` | that store. Each turns on `tls`. `mysql` is also for MariaDB |
//! | `zookeeper`, `zookeeper-tls` | ZooKeeper, without and with TLS |
//! | `tls` | `rediss://` URLs, with rustls and ring |
//! | `tls-no-provider`, `postgres-no-provider`, `mysql-no-provider`, `etcd-no-provider`, `kubernetes-no-provider`, `zookeeper-tls-no-provider` | the same without ring. TLS then uses the rustls provider that your application has installed |
//! | `cron` | cron expressions and time zones for scheduled jobs |
//! | `tower` | the module `http`, and axum's `IntoResponse` for [`LockError`] |
//! | `metrics-0_25`, `metrics` | counters and histograms through version 0.25 or 0.24 of the crate `metrics`. Choose the version that your exporter uses |
//! | `test-util` | locks in memory that fail on demand, crashes, virtual time, and `assert_locked!` |
//! | `conformance` | the tests that every store must pass |
//!
//! ring needs a C compiler, and so do `tls` and each feature that turns it on. Both of ZooKeeper's
//! TLS features also build `aws-lc-sys`, which needs one, too.
//!
//! # The manual
//!
//! `docs/README.md` leads to the first steps, the concepts, and recipes such as
//! `docs/recipes/deduplicate.md` and `docs/recipes/charge-once.md`. `docs/start/service.md` has a
//! complete service to start from.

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
    AtMostOnceRequest, Doubt, FinishOnDrop, IdempotentRequest, JobOutcome, JobPause, JobProblem,
    JobRun, JobRunStatus, JobStatus, Recovery, Schedule, TriggeredRun, finish_on_drop,
    track_replay,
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
#[deprecated(note = "read docs/reference/monitoring.md")]
pub mod observability {}

/// Compiles the examples in the documents as doc tests, and runs those that need no server.
/// `tests/recipes` runs the recipes.
#[cfg(doctest)]
mod documents {
    macro_rules! documents {
        ($($name:ident: $path:literal,)*) => {
            $(#[doc = include_str!(concat!("../", $path))] struct $name;)*
        };
    }

    documents! {
        Readme: "README.md",
        Manual: "docs/README.md",
        FencingTokens: "docs/concepts/fencing-tokens.md",
        ComingFrom: "docs/start/coming-from.md",
        FirstLock: "docs/start/first-lock.md",
        Tutorial: "docs/start/tutorial.md",
    }

    #[cfg(feature = "metrics-0_25")]
    documents! {
        Monitoring: "docs/reference/monitoring.md",
    }

    #[cfg(all(feature = "postgres", feature = "tower"))]
    documents! {
        Postgres: "docs/stores/postgres.md",
    }
}
