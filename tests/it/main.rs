//! Tests the API on the memory store, and tests store-specific behavior. Behavior that all stores
//! share is tested in `tests/behavior`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic is how a test says what broke"
)]
#![cfg_attr(
    not(feature = "redis"),
    allow(dead_code, reason = "some tools serve only tests with servers")
)]

mod calls;
mod events;
mod fixture;
mod roles;

mod locking;
mod idempotency;
mod jobs;
mod http;
mod manager;
mod observing;
mod test_util;
mod stores;

// Don't rename this module, because the saved results in the fixtures contain its path.
#[cfg(feature = "redis")]
mod format1;
#[cfg(feature = "redis")]
mod releases;

mod project;
