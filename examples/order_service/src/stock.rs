//! Reserves stock while holding a lock. [`alternatives`](crate::alternatives) shows how to do the
//! same without a distributed lock.

use distlock::{FencingToken, distributed_lock};
use sqlx::Row;

use crate::app::App;
use crate::error::Error;
use crate::store::{Store, taken};

/// Reserves `count` items, and returns the remaining stock.
///
/// # Errors
///
/// [`Error::NotEnough`], [`Error::NotFound`], or a lock or database error.
#[distributed_lock(
    key = "stock:<sku>",
    wait = app.config.wait,
    max_hold = app.max_hold(),
    fencing_token = token,
    on_drop = cancel, // the fencing token makes a late write harmless
    manager = app.locks
)]
pub async fn reserve(app: &App, sku: &str, count: i64) -> Result<i64, Error> {
    if count <= 0 {
        return Err(Error::Invalid("`count` must be at least 1"));
    }

    let left = app.store.enter_stock(sku, token).await? - count;
    if left < 0 {
        return Err(Error::NotEnough("stock"));
    }

    app.store.write_stock(sku, left, token).await?;
    Ok(left)
}

/// Sets the stock. This takes the same lock as [`reserve`], so it never runs between the read and
/// the write of a reservation.
///
/// # Errors
///
/// A lock or database error.
#[distributed_lock(
    key = "stock:<sku>",
    wait = app.config.wait,
    max_hold = app.max_hold(),
    fencing_token = token,
    on_drop = cancel, // the fencing token makes a late write harmless
    manager = app.locks
)]
pub async fn set(app: &App, sku: &str, count: i64) -> Result<(), Error> {
    if count < 0 {
        return Err(Error::Invalid("`count` must not be negative"));
    }

    app.store.set_stock(sku, count, token).await
}

impl Store {
    /// Sets the stock and saves the fencing token, so that a stale lock holder can't overwrite the
    /// new count.
    ///
    /// # Errors
    ///
    /// [`Error::Late`] if a later holder has already used the stock.
    pub async fn set_stock(&self, sku: &str, count: i64, token: FencingToken) -> Result<(), Error> {
        let upsert = "INSERT INTO stock (sku, fence, count) VALUES ($1, $2, $3)
                      ON CONFLICT (sku) DO UPDATE SET count = excluded.count, version = stock.version + 1, fence = $2
                      WHERE stock.fence <= $2";
        let upsert = sqlx::query(upsert)
            .bind(sku)
            .bind(i64::from(token))
            .bind(count);
        taken(upsert.execute(&self.pool).await?.rows_affected())
    }

    /// Reads the stock without a lock.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`] if there is no such stock.
    pub async fn stock(&self, sku: &str) -> Result<i64, Error> {
        let select = sqlx::query_scalar("SELECT count FROM stock WHERE sku = $1").bind(sku);
        select
            .fetch_optional(&self.pool)
            .await?
            .ok_or(Error::NotFound("stock"))
    }

    /// Reads the stock and saves the fencing token in a single statement. The caller must hold the
    /// item's lock. The read sees everything that previous holders have written, and the database
    /// rejects any further writes from them.
    ///
    /// # Errors
    ///
    /// [`Error::Late`] if a later holder has already used the stock, [`Error::NotFound`] if there
    /// is no such stock.
    pub async fn enter_stock(&self, sku: &str, token: FencingToken) -> Result<i64, Error> {
        let update = "UPDATE stock SET fence = $2 WHERE sku = $1 AND fence <= $2 RETURNING count";
        let rows = sqlx::query(update)
            .bind(sku)
            .bind(i64::from(token))
            .fetch_all(&self.pool)
            .await?;

        match rows.first() {
            Some(row) => Ok(row.try_get(0)?),
            // No row matched. Query again to find out whether the item is unknown or the token is
            // stale.
            None => self.stock(sku).await.and(Err(Error::Late)),
        }
    }

    /// Writes the remaining stock after a reservation.
    ///
    /// # Errors
    ///
    /// [`Error::Late`] if a later holder has already used the stock.
    pub async fn write_stock(
        &self,
        sku: &str,
        count: i64,
        token: FencingToken,
    ) -> Result<(), Error> {
        let update = "UPDATE stock SET count = $3 WHERE sku = $1 AND fence <= $2";
        let update = sqlx::query(update)
            .bind(sku)
            .bind(i64::from(token))
            .bind(count);
        taken(update.execute(&self.pool).await?.rows_affected())
    }
}
