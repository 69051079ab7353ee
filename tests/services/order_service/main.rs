//! The service over HTTP, as real processes. What distlock itself guarantees is tested in the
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
mod fencing;
mod answers;
mod bad_input;
mod alternatives;
mod transaction;
mod transfers;
mod reconciling;
mod observing;
