//! Sample user code for the test cases in `../cases`. This library exists only so that Cargo builds
//! the client crates, and so that rustfmt and Clippy check the code. The code is never run.

#![allow(
    dead_code,
    reason = "only the programs of `../depth.rs` use the bodies"
)]

mod async_nats;
mod aws_sdk_sqs;
mod lettre;
mod object_store;
mod redis;
mod tonic;
