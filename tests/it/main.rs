//! The tests of the whole system, against real servers and real client processes.
//!
//! `calls` is how tests call the library, `contenders` are many who do; the crate `harness` starts and breaks things; `selftest` shows that each fault it makes
//! is really there, since a fault that isn't makes a test that can't fail; `tidy` guards what a reviewer would have to
//! remember; the other modules hold the tests. What holds on every store is tested in `tests/behavior`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic is how a test says what broke"
)]
// `cargo test` leaves out what takes long, and `cargo xtask test` runs it. What only that uses is unused otherwise.
#![cfg_attr(not(feature = "thorough"), allow(dead_code, unused_imports))]

mod calls;
mod contenders;
mod roles;
mod fixture;

mod selftest;
mod test_util;
mod rooms;
mod tidy;

mod compat;

mod acks;
mod acquire;
mod background;
mod blocking;
mod clock;
mod cluster;
#[cfg(feature = "thorough")]
mod cluster_faults;
#[cfg(feature = "thorough")]
mod cluster_links;
#[cfg(feature = "thorough")]
mod cluster_slots;
mod connecting;
mod disconnects;
mod events;
mod exclusion;
mod fencing;
mod format1;
mod going_down;
mod idempotent;
mod inspecting;
mod isolated;
mod keys;
mod kinds;
mod leases;
mod lost;
mod misuse;
#[cfg(feature = "thorough")]
mod msrv;
#[cfg(feature = "thorough")]
mod native;
mod nesting;
mod observing;
mod odd_stores;
mod odd_callers;
mod odd_runtimes;
mod on_drop;
mod packages;
mod passing_faults;
#[cfg(feature = "postgres")]
mod postgres;
mod reconnecting;
mod records;
mod redlock;
#[cfg(feature = "thorough")]
mod redlock_faults;
#[cfg(feature = "thorough")]
mod redlock_votes;
mod reentrancy;
mod releasing;
mod renewing;
mod rights;
mod secrets;
mod sentinel;
#[cfg(feature = "thorough")]
mod sentinel_faults;
mod server_faults;
mod several;
mod shapes;
mod shutdown;
#[cfg(feature = "tls")]
mod tls;
mod waiting;
