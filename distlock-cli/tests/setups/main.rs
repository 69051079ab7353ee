//! The table of safe set-ups: what a released command accepted, today's command accepts, too.
//!
//! A *row* is an ordinary, safe set-up or input, on a real server or folder. It runs a few *steps*,
//! which are command lines. No row says what it expects. `recorded.txt` has the outcomes
//! of each release, and today's outcomes are compared with all of them. `compare.rs` has the rules,
//! and `exceptions.rs` the differences that are meant.
//!
//! `cargo xtask setups <commit>..` builds releases, and records them with these variables:
//!
//! - `SETUPS_BINARY` is the path of the command to run in place of today's.
//! - `SETUPS_RECORD` names a recording to write in place of the comparison.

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
