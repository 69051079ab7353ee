//! Each module pays an order once. It writes a receipt, and saves its result, in one transaction
//! that holds the lock.

pub mod with_diesel;
pub mod with_sea_orm;
pub mod with_sqlx;

/// Stands for the application's error.
pub type Error = Box<dyn std::error::Error + Send + Sync>;
