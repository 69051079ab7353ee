//! The nightly reconciliation: on one of all instances, and the others skip it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use distlock::{LockError, Recovery, distributed_lock, scheduled};
use serde::Serialize;

use crate::app::App;
use crate::error::Error;
use crate::provider::Charge;

/// Long enough for a day's payments. Where it hangs, another instance may try.
const LONGEST: Duration = Duration::from_secs(60 * 60);

/// What the reconciliation has found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Report {
    /// Whether it ran here. If not, another instance is at it.
    pub ran: bool,
    /// Payments that were in doubt, and have an outcome now.
    pub settled: usize,
    /// Those that are too young, or could not be settled.
    pub unsettled: usize,
    /// Orders that were charged more than once: somebody has to give money back.
    pub charged_twice: Vec<String>,
    /// Orders that are paid, but not charged.
    pub not_charged: Vec<String>,
}

impl Report {
    /// Only where somebody else is at it: that the locks can't be asked, or this one was lost,
    /// leaves the job undone.
    fn skipped_if_busy(why: LockError) -> Result<Report, Error> {
        if !matches!(why, LockError::Busy { .. }) {
            return Err(why.into());
        }
        tracing::info!(%why, "the reconciliation is skipped");
        Ok(Report::default())
    }
}

/// Compares the orders with the provider's charges, and settles the payments in doubt.
/// `POST /reconcile` calls this, too.
///
/// # Errors
///
/// Those of the lock, the database and the provider. That somebody else has the lock is none: then
/// it is skipped.
#[distributed_lock(
    key = "reconcile",
    global,
    max_hold = LONGEST.max(app.config.ttl),
    or_else = Report::skipped_if_busy,
    manager = app.locks
)]
pub async fn reconcile(app: &Arc<App>) -> Result<Report, Error> {
    let mut report = Report {
        ran: true,
        ..Report::default()
    };
    // Before the charges are listed: an order that is paid in between would have none on the list.
    let paid = app.store.paid_orders().await?;
    report.compare(paid, app.provider.charges().await?);
    for doubt in app.locks.doubts("order:").await? {
        // The look-up for a charge knows nothing of another function's work on the same key.
        let name = doubt.name.as_deref().unwrap_or_default();
        if !name.ends_with("::charge_once") {
            continue;
        }
        // Our ids are UUIDs. Other texts may be percent-encoded in a key, and have to be decoded.
        let Some(order) = doubt.key.strip_prefix("order:") else {
            continue;
        };
        match app.recover_payment(order, &doubt).await {
            Ok(Recovery::Found(_) | Recovery::NotDone) => report.settled += 1,
            Ok(Recovery::TooEarly { .. }) => report.unsettled += 1,
            // A retry or an operator has dealt with the order since it was listed.
            Ok(_) => {}
            Err(why) => {
                tracing::info!(order, error = %why, "not settled yet");
                report.unsettled += 1;
            }
        }
    }
    Ok(report)
}

impl Report {
    fn compare(&mut self, paid: Vec<String>, charges: Vec<Charge>) {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for charge in charges {
            *counts.entry(charge.order).or_default() += 1;
        }
        for order in paid.into_iter().filter(|order| !counts.contains_key(order)) {
            tracing::error!(order, "paid, and not charged");
            self.not_charged.push(order);
        }
        for (order, charges) in counts.into_iter().filter(|(_, charges)| *charges > 1) {
            tracing::error!(order, charges, "charged more than once");
            self.charged_twice.push(order);
        }
    }
}

/// Reconciles at each due time, on one of all instances. Returns at shutdown.
///
/// # Errors
///
/// If the period can't be used.
#[scheduled(key = "reconcile", every = app.config.reconcile_every, attempts = 3, max_hold = LONGEST, manager = app.locks)]
pub async fn nightly(app: Arc<App>) -> Result<(), Error> {
    let report = reconcile(&app).await?;
    tracing::info!(?report, "reconciled");
    Ok(())
}
