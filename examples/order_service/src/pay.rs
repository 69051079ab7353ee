//! Paying an order once, with a provider that has no idempotency keys. This is the part to copy.
//!
//! distlock marks the order in its store before the charge begins. If that attempt ends without a
//! receipt, the order is in doubt: the next call asks the provider for the charge, and charges only
//! when it is certain that there is none.

use distlock::{Doubt, Recovery};
use serde::{Deserialize, Serialize};

use crate::app::App;
use crate::error::Error;
use crate::provider::Charged;

/// The proof that an order is paid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The order's id.
    pub order: String,
    /// The provider's id of the charge.
    pub charge: String,
}

impl App {
    /// Pays an order. However often a customer asks, and on however many devices, the card is
    /// charged once.
    ///
    /// # Errors
    ///
    /// The README has a table of the errors. After most of them, the client may retry the request.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped during the charge, the order is in doubt. The router's
    /// `FinishLayer` prevents that when a client disconnects.
    pub async fn pay(&self, order: &str, amount: i64) -> Result<Receipt, Error> {
        // These checks come before the lock, so that their errors don't leave the order in doubt.
        let stored = self.store.order(order).await?;
        if stored.amount != amount {
            return Err(Error::Invalid("the amount is not the order's"));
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

    /// Asks the provider for a charge, without any protection.
    pub(crate) async fn charge(&self, order: &str, amount: i64) -> Result<Receipt, Error> {
        match self.provider.charge(order, amount).await {
            Charged::Yes(charge) => self.save_receipt(order, charge).await,
            Charged::No(why) => Err(Error::NotCharged(why)),
            Charged::Unknown(why) => Err(Error::NoAnswer(why)),
        }
    }

    /// Resolves an order in doubt whose customer hasn't retried. This never charges.
    pub(crate) async fn recover_payment(
        &self,
        order: &str,
        doubt: &Doubt,
    ) -> Result<Recovery<Receipt>, Error> {
        self.locks.recover(doubt, self.find_charge(order)).await
    }

    /// Looks for the charge of an interrupted attempt. If there is one, this marks the order as
    /// paid, which that attempt may not have done.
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
