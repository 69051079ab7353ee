//! Each module pays an order once, with a different database library. One transaction holds the
//! lock, inserts a receipt, and saves the call's result.

pub mod with_diesel;
pub mod with_sea_orm;
pub mod with_sqlx;

/// A placeholder for the application's error type.
pub type Error = Box<dyn std::error::Error + Send + Sync>;
