//! Holds the results of running the drill in one protection mode.

use std::time::Duration;

use crate::customers::Answers;
use crate::modes::Mode;

pub(crate) struct Report {
    pub(crate) mode: Mode,
    pub(crate) bills: Vec<Bill>,
    /// How long each device waited for its receipt, in ascending order.
    pub(crate) waits: Vec<Duration>,
    /// How many devices gave up.
    pub(crate) gave_up: usize,
    pub(crate) answers: Answers,
}

/// The outcome of one order.
pub(crate) struct Bill {
    pub(crate) order: String,
    pub(crate) charges: usize,
    /// Whether a customer was told that the order is paid.
    pub(crate) has_receipt: bool,
    /// Whether the service has stored the order as paid.
    pub(crate) is_stored: bool,
}

impl Report {
    /// Returns the number of orders that were charged 0, 1, 2 and more than 2 times.
    pub(crate) fn by_charges(&self) -> [usize; 4] {
        let with =
            |is: fn(usize) -> bool| self.bills.iter().filter(|bill| is(bill.charges)).count();
        [
            with(|n| n == 0),
            with(|n| n == 1),
            with(|n| n == 2),
            with(|n| n > 2),
        ]
    }

    pub(crate) fn charges(&self) -> usize {
        self.bills.iter().map(|bill| bill.charges).sum()
    }

    pub(crate) fn most(&self) -> usize {
        self.bills
            .iter()
            .map(|bill| bill.charges)
            .max()
            .unwrap_or(0)
    }

    pub(crate) fn receipts(&self) -> usize {
        self.bills.iter().filter(|bill| bill.has_receipt).count()
    }

    /// Returns the given percentile of the devices' waiting times.
    pub(crate) fn percentile(&self, percent: usize) -> Duration {
        let at = (self.waits.len() * percent).div_ceil(100).saturating_sub(1);
        self.waits.get(at).copied().unwrap_or_default()
    }
}
