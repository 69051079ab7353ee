//! A shop with actix-web, error-stack and a hand-written Redis lock, before and after it adopts
//! distlock. `docs/start/existing-service.md` and the recipes quote this code, and the tests
//! run it.
//!
//! [`before`] and [`after`] are the two versions of the handler. [`recipes`] shows how to migrate
//! from other kinds of locks.

#![allow(
    clippy::missing_errors_doc,
    reason = "the guide quotes these functions, and explains them"
)]

pub mod after;
pub mod before;
pub mod error;
pub mod recipes;
pub mod shop;
