//! Bodies for the cases in `../cases`. This library only makes Cargo build their clients, and lets
//! rustfmt and Clippy check them. Nothing ever runs them.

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
