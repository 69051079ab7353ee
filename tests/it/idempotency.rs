//! Tests for calls that must not repeat their work. Each module builds on the ones before it:
//!
//! - `idempotent`: the function runs once, and later calls get its result.
//! - `records`: what a saved result contains, and which calls may replay it.
//! - `at_most_once`: the mark that records an attempt's start, in-doubt keys and `recover`.
//! - `once`: the defaults of `#[once]`.
//! - `wrong_successes`: the warnings about a replay that is probably wrong.

mod idempotent;
mod records;
mod at_most_once;
mod once;
mod wrong_successes;
