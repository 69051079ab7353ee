//! Orders and their charges.

use sqlx::Row;

use super::Store;
use crate::error::Error;

/// A row in the `orders` table.
#[derive(Clone, Debug)]
pub struct Order {
    /// The amount to pay, in cents.
    pub amount: i64,
    /// The charge ID, if the order is paid.
    pub charge: Option<String>,
}

impl Store {
    /// Adds an order and returns its ID.
    ///
    /// # Errors
    ///
    /// A database error.
    pub async fn add_order(&self, amount: i64) -> sqlx::Result<String> {
        let id = uuid::Uuid::new_v4().to_string();
        let insert = sqlx::query("INSERT INTO orders (id, amount) VALUES ($1, $2)")
            .bind(&id)
            .bind(amount);
        insert.execute(&self.pool).await?;
        Ok(id)
    }

    /// Reads an order.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`] if there is no such order.
    pub async fn order(&self, id: &str) -> Result<Order, Error> {
        let select = sqlx::query("SELECT amount, charge FROM orders WHERE id = $1").bind(id);
        let row = select
            .fetch_optional(&self.pool)
            .await?
            .ok_or(Error::NotFound("order"))?;
        Ok(Order {
            amount: row.try_get("amount")?,
            charge: row.try_get("charge")?,
        })
    }

    /// Marks the order as paid. This needs no fencing token: a process that has lost its lock
    /// writes the same charge as the next holder.
    ///
    /// # Errors
    ///
    /// A database error.
    pub async fn save_paid(&self, id: &str, charge: &str) -> sqlx::Result<()> {
        sqlx::query("UPDATE orders SET charge = $2 WHERE id = $1")
            .bind(id)
            .bind(charge)
            .execute(&self.pool)
            .await?;
        Ok(())
    }

    /// Reads the IDs of all paid orders.
    ///
    /// # Errors
    ///
    /// A database error.
    pub async fn paid_orders(&self) -> sqlx::Result<Vec<String>> {
        sqlx::query_scalar("SELECT id FROM orders WHERE charge IS NOT NULL")
            .fetch_all(&self.pool)
            .await
    }
}
