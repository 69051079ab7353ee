//! Transfers money between two accounts while holding both accounts' locks.
//!
//! Within one database, a transaction that locks both rows would be enough. You need distributed
//! locks if the accounts are in two databases.

use distlock::{FencingToken, Lease, distributed_lock};
use serde::{Deserialize, Serialize};
use sqlx::{AnyConnection, Row};

use crate::app::App;
use crate::error::Error;
use crate::store::{Store, taken};

/// A transfer of money between two accounts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    /// The account that pays.
    pub from: String,
    /// The account that receives the money.
    pub to: String,
    /// The amount, in cents.
    pub amount: i64,
}

/// Moves money once for each `key`, which the `IdempotencyLayer` derives from the request's header.
/// A customer may send the same amount twice on purpose, so only this key identifies a retry.
///
/// # Errors
///
/// [`Error::NotEnough`], [`Error::NotFound`], [`Error::DifferentRequest`], or a lock or database
/// error. After a lost lock, the money may have been moved. It is safe to retry with the same key
/// after any error.
#[distributed_lock(
    keys = ["account:<transfer.from>", "account:<transfer.to>"],
    wait = app.config.wait,
    max_hold = app.max_hold(),
    lease = lease,
    fencing_token = token,
    on_drop = cancel, // the fencing token makes a late write harmless
    manager = app.locks
)]
pub async fn transfer(app: &App, key: &str, transfer: &Transfer) -> Result<(), Error> {
    if transfer.from == transfer.to || transfer.amount <= 0 {
        return Err(Error::Invalid(
            "a transfer requires two different accounts and a positive amount",
        ));
    }

    // An earlier call may have moved the money, and crashed before its response was saved.
    match app.store.transfer(key).await? {
        Some(earlier) if earlier == *transfer => Ok(()),
        Some(_) => Err(Error::DifferentRequest),
        None => move_money(app, key, transfer, &lease, token).await,
    }
}

async fn move_money(
    app: &App,
    key: &str,
    transfer: &Transfer,
    lease: &Lease,
    token: FencingToken,
) -> Result<(), Error> {
    let Transfer { from, to, amount } = transfer;
    let from_balance = app.store.enter_account(from, token).await?;
    let to_balance = app.store.enter_account(to, token).await?;

    let left = from_balance
        .checked_sub(*amount)
        .filter(|left| *left >= 0)
        .ok_or(Error::NotEnough("money"))?;
    let sum = to_balance
        .checked_add(*amount)
        .ok_or(Error::Invalid("the recipient's balance would overflow"))?;

    let mut transaction = app.store.begin().await?;
    write_balance(&mut transaction, from, left, token).await?;
    write_balance(&mut transaction, to, sum, token).await?;
    save_transfer(&mut transaction, key, transfer).await?;

    lease.ensure_held()?;
    Ok(transaction.commit().await?)
}

/// Writes an account's balance. The caller must hold the account's lock.
///
/// # Errors
///
/// [`Error::Late`] if a later holder has already used the account.
pub async fn write_balance(
    connection: &mut AnyConnection,
    account: &str,
    balance: i64,
    token: FencingToken,
) -> Result<(), Error> {
    let update = sqlx::query("UPDATE accounts SET balance = $3 WHERE id = $1 AND fence <= $2");
    let update = update.bind(account).bind(i64::from(token)).bind(balance);
    taken(update.execute(connection).await?.rows_affected())
}

/// Records the transfer, in the transaction that moves the money. The key is unique in the table.
///
/// # Errors
///
/// [`Error::Late`] if another call has already made the transfer.
pub async fn save_transfer(
    connection: &mut AnyConnection,
    key: &str,
    transfer: &Transfer,
) -> Result<(), Error> {
    let insert = "INSERT INTO transfers (key, sender, receiver, amount) VALUES ($1, $2, $3, $4)
                  ON CONFLICT (key) DO NOTHING";
    let insert = sqlx::query(insert)
        .bind(key)
        .bind(&transfer.from)
        .bind(&transfer.to)
        .bind(transfer.amount);
    taken(insert.execute(connection).await?.rows_affected())
}

impl Store {
    /// Reads the transfer that was made with an idempotency key.
    ///
    /// # Errors
    ///
    /// A database error.
    pub async fn transfer(&self, key: &str) -> sqlx::Result<Option<Transfer>> {
        let select =
            sqlx::query("SELECT sender, receiver, amount FROM transfers WHERE key = $1").bind(key);
        let Some(row) = select.fetch_optional(&self.pool).await? else {
            return Ok(None);
        };

        Ok(Some(Transfer {
            from: row.try_get("sender")?,
            to: row.try_get("receiver")?,
            amount: row.try_get("amount")?,
        }))
    }

    /// Adds an account and returns its ID.
    ///
    /// # Errors
    ///
    /// A database error.
    pub async fn add_account(&self, balance: i64) -> sqlx::Result<String> {
        let id = uuid::Uuid::new_v4().to_string();
        let insert = sqlx::query("INSERT INTO accounts (id, balance) VALUES ($1, $2)")
            .bind(&id)
            .bind(balance);
        insert.execute(&self.pool).await?;
        Ok(id)
    }

    /// Reads an account's balance without a lock.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`] if there is no such account.
    pub async fn balance(&self, id: &str) -> Result<i64, Error> {
        let select = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = $1").bind(id);
        select
            .fetch_optional(&self.pool)
            .await?
            .ok_or(Error::NotFound("account"))
    }

    /// Reads an account's balance and saves the fencing token, like [`Store::enter_stock`]. The
    /// caller must hold the account's lock.
    ///
    /// # Errors
    ///
    /// [`Error::Late`] if a later holder has already used the account, [`Error::NotFound`] if there
    /// is no such account.
    pub async fn enter_account(&self, id: &str, token: FencingToken) -> Result<i64, Error> {
        let update =
            "UPDATE accounts SET fence = $2 WHERE id = $1 AND fence <= $2 RETURNING balance";
        let rows = sqlx::query(update)
            .bind(id)
            .bind(i64::from(token))
            .fetch_all(&self.pool)
            .await?;

        match rows.first() {
            Some(row) => Ok(row.try_get(0)?),
            // No row matched. Query again to find out whether the account is unknown or the token
            // is stale.
            None => self.balance(id).await.and(Err(Error::Late)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// distlock checks the lease each time before it polls a function. This test covers a lease
    /// that expires after that check, during the poll.
    #[tokio::test]
    async fn money_is_not_moved_after_the_lease_has_ended() {
        let folder = tempfile::tempdir().unwrap();
        let app = App::in_folder(&folder).await;
        let (from, to) = (
            app.store.add_account(10).await.unwrap(),
            app.store.add_account(0).await.unwrap(),
        );
        let guard = app
            .locks
            .lock("over")
            .fencing_token(true)
            .acquire()
            .await
            .unwrap();
        let (lease, token) = (
            guard.lease().clone(),
            guard.lease().fencing_token().unwrap(),
        );
        guard.release().await.unwrap();

        let transfer = Transfer {
            from,
            to,
            amount: 1,
        };
        let outcome = move_money(&app, "key", &transfer, &lease, token).await;
        assert!(matches!(outcome, Err(Error::Lock(_))), "{outcome:?}");
        assert_eq!(app.store.balance(&transfer.to).await.unwrap(), 0);
    }

    /// This happens if the process crashes between committing and saving the result, or if Redis
    /// loses the result.
    #[tokio::test]
    async fn money_is_moved_once_even_if_distlock_has_forgotten_it() {
        let folder = tempfile::tempdir().unwrap();
        let app = App::in_folder(&folder).await;
        let (from, to) = (
            app.store.add_account(10).await.unwrap(),
            app.store.add_account(0).await.unwrap(),
        );
        let first = Transfer {
            from,
            to,
            amount: 10,
        };
        for _ in 0..2 {
            transfer(&app, "key", &first).await.unwrap();
        }
        assert_eq!(app.store.balance(&first.to).await.unwrap(), 10);
        let other = transfer(&app, "key", &Transfer { amount: 1, ..first }).await;
        assert!(matches!(other, Err(Error::DifferentRequest)), "{other:?}");
    }
}
