//! Checks that every safe setup that worked with an earlier release of the CLI still works.
//!
//! A *row* is an ordinary, safe setup or input, on a real server or folder. It runs a few *steps*,
//! which are command lines. Rows don't state what they expect. Instead, `recorded.txt` stores the
//! outcomes of each release, and the current outcomes are compared with all of them. The rules are
//! in `compare.rs`, and the intentional differences are in `exceptions.rs`.
//!
//! `cargo xtask setups <commit>..` builds each release and records its outcomes by running these
//! tests with two environment variables:
//!
//! - `SETUPS_BINARY` is the path of a binary to run instead of the current one.
//! - `SETUPS_RECORD` names a recording to write instead of comparing the outcomes.

#![cfg(target_os = "linux")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic says what broke"
)]

mod table;
mod row;
mod process;
mod series;
mod recordings;
mod compare;
mod exceptions;

mod rows {
    mod names;
    mod flags;
    mod file;
    mod redis;
    mod redis_topologies;
    mod postgres;
    mod mysql;
    mod etcd;
    mod zookeeper;
    mod kubernetes;
}
