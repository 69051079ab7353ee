//! An order service that charges each order once, however often the customer taps "pay". It uses
//! distlock in front of a database and a payment provider.
//!
//! Start with the `pay` module. `store` is the database layer, `service` is the HTTP API, and
//! `provider` is a slow and unreliable mock payment provider.

#![cfg_attr(
    test,
    allow(
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::panic,
        clippy::indexing_slicing
    )
)]

pub mod pay;
pub mod store;
pub mod weaker;
pub mod reconcile;
pub mod provider;
pub mod service;
pub mod error;
pub mod app;
pub mod observe;
pub mod config;

/// A fatal error, which makes the process exit.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;
