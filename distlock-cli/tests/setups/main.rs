//! Checks that ordinary, safe setups and inputs work with the `distlock` command.
//!
//! A *row* is one setup or input, on a real server or folder. It runs a few *steps*, which are
//! command lines. A *table* is the rows of one test, and its file in `expected/` has the outcome of
//! each step. With `OVERWRITE=true`, the tests rewrite those files.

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
