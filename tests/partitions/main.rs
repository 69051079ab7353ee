//! Runs three replicas of a service and their store in network namespaces, and drops their packets.
//!
//! CI runs the tests in `failovers`. `cargo xtask full partitions` also runs the ignored ones.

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
