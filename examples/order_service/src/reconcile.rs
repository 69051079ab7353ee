//! The nightly reconciliation. One instance runs it, and the others skip it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use distlock::{LockError, Recovery, distributed_lock, scheduled};
use serde::Serialize;
use uuid::Uuid;

use crate::app::App;
use crate::error::Error;
use crate::provider::Charge;

/// The `max_hold` of a reconciliation, long enough for a day's payments. If a run hangs, another
/// instance can take the lock after this time.
const LONGEST: Duration = Duration::from_hours(1);

/// The results of a reconciliation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Report {
    /// Whether this call ran the reconciliation. This is `false` if another call was already
    /// running it.
    pub ran: bool,
    /// The number of in-doubt payments that this run resolved.
    pub settled: usize,
    /// The number of payments that are still in doubt, because they are too recent, recovery
    /// failed, or their key wasn't recognized.
    pub unsettled: usize,
    /// Orders that were charged more than once, and need a refund.
    pub charged_twice: Vec<String>,
    /// Orders that are marked as paid, but have no charge at the provider.
    pub not_charged: Vec<String>,
}

impl Report {
    /// Skips the run if the lock is busy, because the holder is already doing the work. Other lock
    /// errors, such as an unreachable store or a lost lock, are returned to the caller.
    fn skipped_if_busy(why: LockError) -> Result<Report, Error> {
        if !matches!(why, LockError::Busy { .. }) {
            return Err(why.into());
        }

        tracing::info!(%why, "skipping the reconciliation because it is already running");
        Ok(Report::default())
    }
}

/// Compares the orders with the provider's charges, and resolves in-doubt payments. Both the
/// nightly job and `POST /reconcile` call this function.
///
/// # Errors
///
/// Returns a lock, database or provider error. If the lock is busy, the run is skipped without an
/// error.
#[distributed_lock(
    key = "reconcile",
    global,
    max_hold = LONGEST.max(app.config.ttl),
    on_drop = cancel, // the next run recovers any remaining payments
    or_else = Report::skipped_if_busy,
    manager = app.locks
)]
pub async fn reconcile(app: &Arc<App>) -> Result<Report, Error> {
    let mut report = Report {
        ran: true,
        ..Report::default()
    };

    // Read the paid orders before the charges. Otherwise an order that is paid in between would
    // seem to have no charge.
    let paid = app.store.paid_orders().await?;
    report.compare(paid, app.provider.charges().await?);

    for doubt in app.locks.doubts("order:").await? {
        let Some(order) = doubt.key_part::<Uuid>("order:<order>", "order") else {
            tracing::warn!(doubt.key, "skipping an in-doubt key that isn't a payment");
            report.unsettled += 1;
            continue;
        };

        match app.recover_payment(&order.to_string(), &doubt).await {
            Ok(Recovery::Found(_) | Recovery::NotDone) => report.settled += 1,
            Ok(Recovery::TooEarly { .. }) => report.unsettled += 1,
            // A retry or an operator has resolved the order since it was listed.
            Ok(_) => {}
            Err(why) => {
                tracing::info!(%order, error = %why, "failed to recover the payment");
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
            tracing::error!(order, "the order is marked as paid but was never charged");
            self.not_charged.push(order);
        }

        for (order, charges) in counts.into_iter().filter(|(_, charges)| *charges > 1) {
            tracing::error!(order, charges, "the order was charged more than once");
            self.charged_twice.push(order);
        }
    }
}

/// Runs the reconciliation on schedule, on one instance at a time. Returns at shutdown.
///
/// # Errors
///
/// Fails if the interval is invalid.
#[scheduled(key = "reconcile", every = app.config.reconcile_every, attempts = 3, max_hold = LONGEST, manager = app.locks)]
pub async fn nightly(app: Arc<App>) -> Result<(), Error> {
    let report = reconcile(&app).await?;
    tracing::info!(?report, "finished the reconciliation");
    Ok(())
}
