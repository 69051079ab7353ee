//! Tests every function, attribute and layer that takes a future from the user, with futures that
//! call real client libraries.
//!
//! Each file in `cases/` passes `body::work` to one of these entry points. The files in `bodies/`
//! are alternative implementations of `body::work`. `depth.rs` compiles each case with those
//! implementations, and `running.rs` runs each case.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic is how a test says what broke"
)]
#![allow(
    clippy::large_futures,
    clippy::large_stack_arrays,
    reason = "the body is large on purpose"
)]

mod api;
mod app;
mod cases;
mod depth;
mod replicas;
mod roles;
mod running;

mod bodies {
    pub(crate) mod large;
    pub(crate) mod reqwest;
    #[allow(dead_code, reason = "only the programs of `depth.rs` use it")]
    mod sqlx;
}

use bodies::large as body;
