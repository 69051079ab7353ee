//! Tests the service over HTTP, using real processes. distlock's own guarantees are tested in the
//! library.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

mod harness;

mod slow_provider;
mod crashes;
mod lost_database;
mod answers;
mod bad_input;
mod transaction;
mod reconciling;
mod observing;
