//! distlock is a distributed lock for async Rust.
//!
//! Add one attribute to a function, and only one call per key runs at a time, across all your
//! machines. distlock can also make work run once, limit concurrency and schedule jobs. The locks
//! live in a store, which can be Redis, PostgreSQL, MySQL, etcd, ZooKeeper, Kubernetes Leases or a
//! local directory.
//!
//! ```
//! # use distlock::distributed_lock;
//! # type OrderError = Box<dyn std::error::Error + Send + Sync>;
//! #[distributed_lock(key = "order:<id>", ttl = "30s", retry = 3)]
//! async fn ship(id: u64) -> Result<(), OrderError> {
//!     Ok(()) // your work
//! }
//! ```
//!
//! If the order is already locked, the call retries three times, then returns an error. distlock
//! renews the lock while `ship` runs. If the lock is lost, distlock cancels `ship`, even if the
//! work is only partly done.
//!
//! # A complete program
//!
//! Most programs need only the attributes, a [`LockManager`] and [`LockError`].
//!
//! ```no_run
//! use distlock::{LockError, LockManager, distributed_lock};
//!
//! #[distributed_lock(key = "parcel:<id>", ttl = "10s", wait = "15s")]
//! async fn ship(id: u64) -> Result<(), LockError> {
//!     println!("shipping parcel {id}");
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), LockError> {
//!     let locks = LockManager::builder().env().build().await?;
//!     locks.install()?; // used by every annotated function
//!     ship(7).await
//! }
//! ```
//!
//! To run it on one machine without a server, use `DISTLOCK_URL="file://$PWD/locks" cargo run`. To
//! lock across machines, use another store's URL, such as `redis://127.0.0.1?prefix=shop:dev:`.
//! Give each service and environment its own prefix.
//!
//! # Why distlock?
//!
//! You can write a Redis lock in forty lines, and for short work that may be enough. distlock
//! solves the problems that come next:
//!
//! - **Slow work.** Locks are renewed automatically, even if your function blocks the runtime.
//! - **Busy locks.** On most stores, waiting calls form a queue instead of polling.
//!   [`#[distributed_lock]`](macro@distributed_lock) can also be a semaphore, a read-write lock or
//!   a rate limit.
//! - **Late writes.** A [`FencingToken`] lets your database reject a former holder's writes.
//! - **Work that spans requests.** On Redis, PostgreSQL and MySQL, a [`Ticket`] lets you hold a
//!   lock in one request and resume it on any replica.
//! - **Background work.** [`#[scheduled]`](macro@scheduled) runs a job on one replica at a time.
//! - **Testing.** Your tests can use in-memory locks, and crash your function at each `.await`.
//! - **Retries.** [`#[once]`](macro@once) saves a function's result, and returns it to retries for
//!   as long as you set in `idempotent`. After a crash, it doesn't repeat the work until you, or
//!   your `recover` function, have checked what happened:
//!
//! ```no_run
//! # type MailError = Box<dyn std::error::Error + Send + Sync>;
//! # mod shop {
//! #     pub(super) async fn email_invoice(_: u64) -> Result<(), super::MailError> { Ok(()) }
//! # }
//! #[distlock::once(key = "invoice:<order>", idempotent = "30d")]
//! async fn send_invoice(order: u64) -> Result<(), MailError> {
//!     shop::email_invoice(order).await
//! }
//! # fn main() {}
//! ```
//!
//! Every lock is a lease, so a process pause, a failover or a network partition can leave a lock
//! with two holders. Your database or provider must therefore reject late and repeated writes, as
//! `docs/start/protect-your-data.md` explains. `docs/guarantees.md` says what you can rely on. If
//! your work fits in one database transaction, `SELECT .. FOR UPDATE` is simpler and faster.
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
//! | load the settings from the environment or a file | [`LockManagerBuilder::env`], [`Config`] |
//! | create the tables on PostgreSQL or MySQL | [`LockManagerBuilder::migrate`] |
//! | share a lock with existing Redis code | [`LockManagerBuilder::keys`], [`KeyLayout`] |
//! | let running calls finish before the process exits | [`LockManager::shutdown`] |
//!
//! ## Run work under a lock
//!
//! | Task | Use |
//! |---|---|
//! | look up an attribute argument | [`distributed_lock`](macro@distributed_lock#arguments) |
//! | find out why a call failed | [`LockError`], [`LostReason`] |
//! | turn that error into an HTTP response | return it from an axum handler (requires the `tower` feature), or use [`LockError::http_status`] and [`LockError::retry_after`] |
//! | check whether the lock is still held | [`Lease`] |
//! | do blocking work under the lock | [`Lease::spawn_blocking`] |
//! | prevent a stale holder from overwriting newer data | [`FencingToken`] |
//! | finish the work even if the caller is cancelled or the lock is lost | [`OnDrop`], [`OnLost`] |
//! | let locked functions finish after a client disconnects, even if they borrow their arguments | `http::FinishLayer` (requires the `tower` feature), or [`finish_on_drop`] |
//! | use a read-write lock or a semaphore | [`Mode`], [`LockRequest::permits`] |
//! | elect a leader | [`LockRequest::lead`] |
//! | start a job in the background | [`LockManager::spawn_job`] |
//! | run a job whose schedule comes from your configuration | [`LockRequest::schedule`], [`Schedule`] |
//! | return the first result to retries, for work that is safe to repeat | [idempotent calls](macro@distributed_lock#idempotent-calls) |
//! | avoid repeating the work after a crash | [`once`](macro@once), [interrupted calls](macro@distributed_lock#interrupted-calls) |
//! | detect whether a call replayed a saved result | [`track_replay`] |
//! | handle the `Idempotency-Key` HTTP header | the `http` module (requires the `tower` feature) |
//! | commit the work and its result in one transaction | the `postgres` module (requires the `postgres` feature) |
//! | test your functions | [`LockManager::in_memory`], and the `test_util` module (requires the `test-util` feature) |
//!
//! **To request a read or write lock, use [`Mode`].** The similarly named [`LockMode`] is how a
//! store describes a lock. You only need it to inspect a [`Holder`] or a [`Waiter`], or to
//! implement a store.
//!
//! ## Lock without an attribute
//!
//! **Always start with [`LockManager::lock`].** The other three request types are returned by the
//! methods that set additional options, so you rarely need to name them. Set the options in the
//! order shown in this table, and then call `run`.
//!
//! | Call | Returns | Use it for |
//! |---|---|---|
//! | [`LockManager::lock`] | [`LockRequest`] | a plain lock. Set options such as `ttl` and `wait` here |
//! | then [`idempotent`](LockRequest::idempotent) and [`name`](IdempotentRequest::name) | [`IdempotentRequest`] | saving the result for retries |
//! | then [`at_most_once`](IdempotentRequest::at_most_once) | [`AtMostOnceRequest`] | work that must not be repeated after a crash |
//! | last, [`on_drop`](LockRequest::on_drop) on any of the three | [`DetachableRequest`] | work that finishes even if the caller is cancelled |
//!
//! If you prefer a guard to `run`, [`LockRequest::acquire`] returns a [`LockGuard`], and
//! [`LockRequest::acquire_blocking`] returns a [`BlockingGuard`]. Use [`key!`] to build the same
//! [`Key`] that an attribute builds from its template.
//!
//! ## Operate
//!
//! | Task | Use |
//! |---|---|
//! | see who holds a lock | [`LockManager::status`], [`LockManager::list`], [`LockStatus`] |
//! | revoke a lock from its holder | [`LockManager::revoke`] |
//! | find interrupted work, and record whether it was done | [`LockManager::doubts`], [`Doubt`], [`LockManager::recover`], [`LockManager::resolve`], [`LockManager::forget_doubt`] |
//! | extract an ID from the key of interrupted work | [`Doubt::key_part`] |
//! | let finished work run again | [`LockManager::forget`] |
//! | inspect a job | [`LockManager::job_status`], [`JobStatus`] |
//! | trigger, pause, stop or remove a job | [`LockManager::trigger_job`], [`LockManager::pause_job`], [`LockManager::stop_job`], [`LockManager::remove_job`] |
//! | check the store's settings | [`LockManager::diagnose`], [`Finding`] |
//! | listen for lock events | [`LockManagerBuilder::listener`], [`LockEvent`] |
//!
//! ## Add a store
//!
//! **If your database has compare-and-swap and a clock, implement [`record::Backend`].**
//! [`record::RecordStore`] turns your backend into a store that supports every feature except
//! transactions. Implement [`store::Store`] directly only if that isn't possible, if you want to
//! use the database's own locking commands, or if you are wrapping another store.
//!
//! In both cases, test the store with `conformance::check` (requires the `conformance` feature),
//! and then pass it to [`LockManagerBuilder::store`]. You only need [`LockManager::register_store`]
//! if you want to select the store by URL, as `examples/own_store.rs` does.
//!
//! # Cargo features
//!
//! Redis doesn't require a feature, because the Redis client is always compiled in.
//!
//! | Feature | Adds |
//! |---|---|
//! | `idempotent` (default) | saved results, `#[once]`, `#[scheduled]`, tickets, and deserializing a [`Config`] with serde |
//! | `file` (default) | `file://` URLs, for processes on the same machine |
//! | `postgres`, `mysql`, `etcd`, `kubernetes` | the store of that name. Each enables `tls`. `mysql` also supports MariaDB |
//! | `zookeeper`, `zookeeper-tls` | ZooKeeper, without and with TLS |
//! | `tls` | `rediss://` URLs, using rustls and ring |
//! | `tls-no-provider`, `postgres-no-provider`, `mysql-no-provider`, `etcd-no-provider`, `kubernetes-no-provider`, `zookeeper-tls-no-provider` | the same features without ring. TLS then uses the rustls provider that your application installs |
//! | `cron` | cron expressions and time zones for scheduled jobs. Enables `idempotent` |
//! | `tower` | the `http` module, and an implementation of axum's `IntoResponse` for [`LockError`]. Enables `idempotent` |
//! | `metrics-0_25`, `metrics` | counters and histograms for version 0.25 or 0.24 of the `metrics` crate, respectively. Choose the version that your exporter uses |
//! | `test-util` | in-memory locks that fail on demand, simulated crashes, virtual time, and `assert_locked!` |
//! | `conformance` | the tests that every store must pass |
//!
//! Building ring requires a C compiler, so you need one for `tls` and for every feature that
//! enables `tls`. Both ZooKeeper TLS features also build `aws-lc-sys`, which requires a C compiler
//! as well.
//!
//! # Types from other crates
//!
//! Parts of this API use types from other crates. The major versions listed here are covered by the
//! promises in `docs/upgrading.md#compatibility-promises`.
//!
//! | Crate | If you use another major version |
//! |---|---|
//! | `tokio` 1, `serde` 1 | You still need a Tokio 1 runtime, and your types must also implement serde 1's traits |
//! | `redis` 1 | Connect with a URL instead of `redis_client` |
//! | `tokio-postgres` 0.7, `sqlx` 0.8 and 0.9 | Execute `hold_statement` and `save_statement` in your transaction |
//! | `http` 1, `http-body` 1, `bytes` 1, `tower-layer` 0.3, `tower-service` 0.3 | The HTTP layer won't work. Put `#[once]` on a function that your handler calls |
//! | `axum-core` 0.5 (axum 0.8) | Build error responses from `http_status` and `retry_after`. The HTTP layer can't record streamed responses |
//! | `futures-core` 0.3 | Call `LockList::next_lock` or `into_vec`. A custom store needs 0.3 to list locks |
//! | `rustls` 0.23 | distlock won't see your crypto provider. Use the features that don't end in `-no-provider` |
//! | `tracing` 0.1, `metrics` 0.24 and 0.25 | You may receive nothing from distlock. Get lock events from the builder's `listener` |
//!
//! # The manual
//!
//! The manual starts at `docs/README.md`. It includes a getting-started guide, explanations of the
//! concepts, and recipes such as `docs/recipes/messages.md#deduplicate-webhooks-and-queue-messages`
//! and `docs/recipes/payments.md`.
//! For a complete service that you can use as a starting point, see `docs/start/service.md`.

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
    JobRun, JobRunStatus, JobStatus, Named, Recovery, Schedule, Ticket, TriggeredRun, Unnamed,
    finish_on_drop, track_replay,
};
#[cfg(feature = "test-util")]
pub use distlock_runtime::{assert_locked, test_util};

/// Builds a [`Key`] from a template, in the same way as the attributes.
///
/// Use this macro to pass an annotated function's key to [`LockManager::forget`] or
/// [`LockManager::lock`]. Each placeholder refers to a variable in scope. Unlike `format!`, this
/// macro percent-encodes the values, just as the attributes do.
///
/// # Errors
///
/// Returns [`LockError::InvalidKey`] if a value is empty or the key is too long.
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

/// Compiles the examples in the Markdown files as doc tests, and runs those that don't need a
/// server. The recipes are run by `tests/recipes`.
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
