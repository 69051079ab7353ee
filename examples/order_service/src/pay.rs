//! Pays an order through a provider that doesn't support idempotency keys.
//!
//! The order is charged once after a disconnect or a crash. It can be charged twice after a long
//! pause, a failover or a partition, or if a charge takes longer than `settle` to appear. If your
//! provider has idempotency keys, copy `docs/recipes/payments.md#charge-a-card-once` instead.
//!
//! Before the charge begins, distlock records the attempt in its store. If the attempt ends without
//! a receipt, the order is *in doubt*: the card may or may not have been charged. The next call
//! checks with the provider, and only charges the card if no charge appears within `settle`.

use distlock::{Doubt, Recovery};
use serde::{Deserialize, Serialize};

use crate::app::App;
use crate::error::Error;
use crate::provider::Charged;

/// The proof that an order is paid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The order ID.
    pub order: String,
    /// The charge ID that the provider assigned.
    pub charge: String,
}

impl App {
    /// Pays an order. The card is charged once, even if the customer retries or uses several
    /// devices.
    ///
    /// # Errors
    ///
    /// See the README for a table of errors. Most of them can be retried.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped during the charge, the order is in doubt. The router's
    /// `FinishLayer` prevents that when a client disconnects.
    pub async fn pay(&self, order: &str, amount: i64) -> Result<Receipt, Error> {
        // Validate before acquiring the lock, so that a failed check doesn't leave the order in
        // doubt.
        let stored = self.store.order(order).await?;
        if stored.amount != amount {
            return Err(Error::Invalid("the amount doesn't match the order total"));
        }

        match stored.charge {
            // distlock keeps a receipt for a week. The database keeps the charge permanently.
            Some(charge) => Ok(Receipt {
                order: order.to_owned(),
                charge,
            }),
            None => self.charge_once(order, amount).await,
        }
    }

    #[distlock::once(
        key = "order:<order>",
        idempotent = "7d",
        skip(self),
        recover = self.find_charge(order),
        settle = self.config.settle_after(),
        definite = Error::NotCharged(_),
        wait = self.config.wait,
        max_hold = self.max_hold(),
        manager = self.locks
    )]
    pub(crate) async fn charge_once(&self, order: &str, amount: i64) -> Result<Receipt, Error> {
        self.charge(order, amount).await
    }

    /// Charges the card, with no protection against duplicates.
    pub(crate) async fn charge(&self, order: &str, amount: i64) -> Result<Receipt, Error> {
        match self.provider.charge(order, amount).await {
            Charged::Yes(charge) => self.save_receipt(order, charge).await,
            Charged::No(why) => Err(Error::NotCharged(why)),
            Charged::Unknown(why) => Err(Error::NoAnswer(why)),
        }
    }

    /// Resolves an in-doubt order that the customer hasn't retried. This never charges the card.
    pub(crate) async fn recover_payment(
        &self,
        order: &str,
        doubt: &Doubt,
    ) -> Result<Recovery<Receipt>, Error> {
        self.locks.recover(doubt, self.find_charge(order)).await
    }

    /// Checks whether an interrupted attempt charged the card. If so, marks the order as paid,
    /// because the attempt may have stopped before updating the database.
    async fn find_charge(&self, order: &str) -> Result<Option<Receipt>, Error> {
        match self.provider.charges_for(order).await?.into_iter().next() {
            Some(found) => Ok(Some(self.save_receipt(order, found.charge).await?)),
            None => Ok(None),
        }
    }

    async fn save_receipt(&self, order: &str, charge: String) -> Result<Receipt, Error> {
        self.store.save_paid(order, &charge).await?;
        Ok(Receipt {
            order: order.to_owned(),
            charge,
        })
    }
}
