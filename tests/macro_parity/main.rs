//! Checks that an annotated function has the same lints, errors and behavior as the plain one.
//!
//! To compare diagnostics, the tests compile small crates with and without the attribute. Every
//! token is at the same line and column in both versions.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    missing_docs
)]

mod compiler;
mod tools;
mod messages;
mod advice;
mod released;
mod lints;
mod errors;
mod suggestions;
mod inference;
mod drops;
mod futures;
mod keys;
mod spans;
mod coverage;
mod editor;
mod unlocked;

/// Runs a future on a single-threaded runtime.
fn block_on<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(future)
}
