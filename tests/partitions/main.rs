//! Tests how a service behaves during network partitions. Three instances of the service and their
//! store run in network namespaces, and the tests drop their packets.
//!
//! The long suite runs the tests in `failovers`. `cargo xtask full partitions` also runs the
//! ignored ones.

#![cfg(target_os = "linux")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a panic is how a test fails"
)]

mod failovers;
mod long;
mod service;
mod stores;
mod history;
