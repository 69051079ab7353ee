//! Makes at-most-once calls, modeled as customers whose cards are charged by a payment provider.
//! Even-numbered charges use `recover`.
//!
//! The provider is simulated by a directory with one log file per key, and no faults are injected
//! into it. Each charge is written as a single line, so killing a client can't leave a partial
//! charge.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use distlock::{Lease, LockError, LockManager, distributed_lock};
use fastrand::Rng;
use harness::holders::Kind;

use super::bodies::{Work, Worker};
use super::paying::KEEP;
use super::ttl;
use crate::history::{What, read};
use crate::journal::Journal;
use crate::scale::{scaled, scaled_millis};
use crate::timestamp::Timestamp;

const SETTLE: Duration = Duration::from_millis(400);
/// How long the payment provider takes to make a charge visible to `recover`. If distlock didn't
/// wait for the `settle` period, `recover` would miss the charge and the customer would be charged
/// twice.
pub(crate) const LAG: Duration = Duration::from_millis(300);

/// The caller name used when the test completes any outstanding charges at the end of a run.
pub(crate) const FINISHER: &str = "-";

pub(crate) fn has_recover(number: u32) -> bool {
    number.is_multiple_of(2)
}

/// Attempts one charge, which may randomly time out or be declined. Those simulated failures return
/// `Ok`, and only lock errors are passed on to the caller.
pub(super) async fn charge(
    worker: &Worker,
    number: u32,
    work: Work,
    random: &mut Rng,
) -> Result<(), LockError> {
    let (has_effect, error) = match random.u8(..8) {
        0 => (false, Some(ChargeError::TimedOut)),
        1 | 2 => (true, Some(ChargeError::TimedOut)),
        3 | 4 => (false, Some(ChargeError::Declined)),
        _ => (true, None),
    };
    let customer = Customer::new(&worker.name, &worker.locks, &worker.folder, number);
    let plan = Plan {
        work: Some((worker, work)),
        is_early: random.bool(),
        has_effect,
        error,
    };
    let charged = if has_recover(number) {
        recovered(&customer, plan).await
    } else {
        once(&customer, plan).await
    };
    let Err(ChargeError::Lock(error)) = charged else {
        return Ok(());
    };
    if matches!(
        error,
        LockError::DifferentRequest { .. } | LockError::UnreadableResult { .. }
    ) {
        worker.complain(&format!(
            "seen a mark or a result that could not be used: {error}"
        ));
    }
    Err(error)
}

/// Retries a charge that uses `recover` until it succeeds. Returns the last error if that takes
/// longer than `timeout`.
pub(crate) async fn finish(
    locks: &LockManager,
    folder: &Path,
    number: u32,
    timeout: Duration,
) -> Result<(), String> {
    let (customer, begin) = (
        Customer::new(FINISHER, locks, folder, number),
        Instant::now(),
    );
    loop {
        let plan = Plan {
            work: None,
            is_early: true,
            has_effect: true,
            error: None,
        };
        let Err(error) = recovered(
            &Customer {
                since: Timestamp::now(),
                ..customer.clone()
            },
            plan,
        )
        .await
        else {
            return Ok(());
        };
        if begin.elapsed() > timeout {
            let why = if let ChargeError::Lock(error) = error {
                error.to_string()
            } else {
                format!("{error:?}")
            };
            return Err(format!("`{}` can't finish: {why}", customer.key));
        }
        // Pause before retrying.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[distributed_lock(
    key = "<customer.key>", ttl = ttl(), wait = scaled_millis(2_000), idempotent = KEEP, skip(customer, plan), at_most_once, lease = lease,
    manager = customer.locks.clone()
)]
async fn once(customer: &Customer<'_>, plan: Plan<'_>) -> Result<String, ChargeError> {
    customer.run(plan, &lease).await
}

#[distributed_lock(
    key = "<customer.key>", ttl = ttl(), wait = scaled_millis(2_000), idempotent = KEEP, skip(customer, plan), recover = customer.find(), settle = scaled(SETTLE),
    definite = ChargeError::Declined, lease = lease, manager = customer.locks.clone()
)]
async fn recovered(customer: &Customer<'_>, plan: Plan<'_>) -> Result<String, ChargeError> {
    customer.run(plan, &lease).await
}

#[derive(Debug)]
enum ChargeError {
    Lock(LockError),
    TimedOut,
    Declined,
}

impl From<LockError> for ChargeError {
    fn from(error: LockError) -> ChargeError {
        ChargeError::Lock(error)
    }
}

/// Describes how one simulated charge behaves.
struct Plan<'a> {
    work: Option<(&'a Worker, Work)>,
    /// Whether the side effect happens before the rest of the function's work. If so, a fault or a
    /// caller's timeout can interrupt the function after the card has been charged.
    is_early: bool,
    has_effect: bool,
    error: Option<ChargeError>,
}

/// A simulated customer who makes one charge attempt.
#[derive(Clone)]
struct Customer<'a> {
    name: &'a str,
    locks: &'a LockManager,
    folder: &'a Path,
    key: String,
    /// When the call began.
    since: Timestamp,
}

impl<'a> Customer<'a> {
    fn new(name: &'a str, locks: &'a LockManager, folder: &'a Path, number: u32) -> Customer<'a> {
        Customer {
            name,
            locks,
            folder,
            key: format!("charge:{number}"),
            since: Timestamp::now(),
        }
    }

    /// Does the work and makes the charge, as specified by `plan`. Returns the caller's name as a
    /// receipt, so that the test can tell who made the charge.
    async fn run(&self, plan: Plan<'_>, lease: &Lease) -> Result<String, ChargeError> {
        let marked = Timestamp::now();
        if plan.has_effect && plan.is_early {
            self.take_effect(lease, marked)?;
        }
        if let Some((worker, work)) = plan.work {
            worker
                .work(
                    Kind::Exclusive,
                    &[&self.key],
                    lease,
                    Work {
                        writes: false,
                        ..work
                    },
                )
                .await?;
        }
        if plan.has_effect && !plan.is_early {
            self.take_effect(lease, marked)?;
        }
        plan.error.map_or(Ok(self.name.to_owned()), Err)
    }

    fn take_effect(&self, lease: &Lease, marked: Timestamp) -> Result<(), LockError> {
        let provider = Journal::open(&self.effects());
        // Take the timestamp before checking the lease, so that it can't be later than the lease's
        // expiry.
        let (at, remaining) = (Timestamp::now(), lease.remaining());
        lease.ensure_held()?;
        provider.note_at(
            at,
            self.name,
            &format!("effect {} {} {marked}", self.key, self.since),
        );
        let settled = at + remaining + scaled(SETTLE);
        if Timestamp::now() > settled {
            provider.note(self.name, &format!("paused {at} {settled}"));
        }
        Ok(())
    }

    async fn find(&self) -> Result<Option<String>, ChargeError> {
        let asked = Timestamp::now();
        let text = std::fs::read_to_string(self.effects()).unwrap_or_default();
        // Ignore an incomplete last line, because another process may still be writing it.
        let mut events = read(text.rsplit_once('\n').map_or("", |(lines, _)| lines)).into_iter();
        let found = events.find(|event| {
            matches!(event.what, What::Effect { .. }) && event.at + scaled(LAG) <= asked
        });
        Journal::open(&self.folder.join("journal"))
            .note(self.name, &format!("asked {}", u8::from(found.is_some())));
        // Simulate the latency of the provider's reply.
        tokio::time::sleep(Duration::from_millis(3)).await;
        Ok(found.map(|effect| effect.who))
    }

    fn effects(&self) -> PathBuf {
        self.folder.join("effects").join(&self.key)
    }
}
