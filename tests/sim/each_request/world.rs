//! Simulates the store, the payment provider, and the processes that use them. Each call and each
//! operator command runs in a new process.

use std::fmt::Debug;
use std::future::pending;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::request::key_only;
use crate::sim::link::fault::PlannedFault;
use crate::sim::link::{Link, Server, now};
use crate::sim::{APPLICATION, Process, beside, here};
use crate::store::Store;
use crate::{Doubt, LockError, LockManager};

pub(super) const KEY: &str = "order";
pub(super) const MARK: &str = "order%distlock.mark";
pub(super) const TTL: Duration = Duration::from_secs(3);
pub(super) const SETTLE: Duration = Duration::from_secs(1);

/// The amount of a normal payment, and a different amount for the same order.
const CENTS: u32 = 500;
const OTHER_CENTS: u32 = 9_000;

/// How long `audit` waits before it checks the store. This is long enough for all background
/// retries to finish, and for all locks and cleared at-most-once markers to expire.
const QUIET: Duration = Duration::from_secs(120);

/// The maximum number of times that an operator tries a command.
const MAX_TRIES: usize = 4;

pub(super) type Checked<T> = Result<T, Failure>;

#[derive(Debug)]
pub(super) enum Failure {
    /// The key is in doubt although it shouldn't be, or it will be in doubt once its result
    /// expires.
    FalseDoubt(String),
    Other(String),
}

pub(super) fn expect<T: PartialEq + Debug>(what: &str, found: T, expected: T) -> Checked<()> {
    if found == expected {
        return Ok(());
    }
    let text = format!("{what}: {found:?} instead of {expected:?}");
    Err(Failure::Other(text))
}

/// The lock options that a payment uses.
#[derive(Clone, Copy)]
pub(super) enum Payer {
    Waits,
    Retries,
    Recovers,
    /// Waits for the lock for at most one `ttl`.
    GivesUp,
}

/// What the payment function does.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Body {
    Charges,
    /// Runs for so long that the deadline in its at-most-once marker has to be extended.
    ChargesSlowly,
    IsDeclined,
    TimesOutAfterCharge,
    CrashesBeforeCharge,
    CrashesAfterCharge,
}

enum PayError {
    Lock(LockError),
    Declined,
    Timeout,
}

impl From<LockError> for PayError {
    fn from(error: LockError) -> PayError {
        PayError::Lock(error)
    }
}

/// The result of an operator's command.
pub(super) struct Answer<T> {
    value: T,
    /// Whether the command was retried after a failed attempt that may still have taken effect.
    is_repeated: bool,
}

impl<T: PartialEq + Debug> Answer<T> {
    /// Checks that the result is `expected`. If an earlier attempt may have taken effect, `if_done`
    /// is also accepted. `if_done` is what the command returns when its work has already been done.
    pub(super) fn expect(self, command: &str, expected: T, if_done: T) -> Checked<()> {
        if self.is_repeated && self.value == if_done {
            return Ok(());
        }
        expect(command, self.value, expected)
    }
}

pub(super) struct World {
    link: Link,
    /// The number of charges so far. Each charge's receipt is its sequence number.
    charges: AtomicU32,
}

impl World {
    /// If `carries_marks` is true, the store creates and deletes at-most-once markers in the same
    /// requests that acquire and release the lock.
    pub(super) fn new(carries_marks: bool, fault: Option<PlannedFault>) -> World {
        let server = Server::new(Process::new(0, 0.0));
        server.carries_marks.store(carries_marks, Ordering::Relaxed);
        if let Some(fault) = fault {
            server.fault.get_or_init(|| fault);
        }
        World {
            link: Link {
                server,
                lost: 0.0,
                late: 0.0,
                flaw: None,
                batches: None,
            },
            charges: AtomicU32::new(0),
        }
    }

    /// Returns one flag for each request so far, which is true if the request may write to the
    /// store.
    pub(super) fn requests(&self) -> Vec<bool> {
        let server = &self.link.server;
        let reads = server.reads.lock().unwrap();
        let numbers = 0..server.requests.load(Ordering::Relaxed);
        numbers.map(|number| !reads.contains(&number)).collect()
    }

    /// Returns the at-most-once marker before and after the faulty request. See
    /// [`PlannedFault::change`].
    pub(super) fn change(&self) -> Option<[Option<String>; 2]> {
        self.link.server.fault.get()?.change.get().cloned()
    }

    pub(super) fn last_charge(&self) -> Option<u32> {
        Some(self.charges.load(Ordering::Relaxed)).filter(|receipt| *receipt > 0)
    }

    pub(super) async fn expect_receipt(&self, payer: Payer, receipt: u32) -> Checked<()> {
        let paid = self.pay(payer, Body::Charges).await?;
        expect("the receipt", paid, Some(receipt))
    }

    /// Makes a payment that doesn't save a result, and returns the details of the in-doubt key.
    pub(super) async fn leave_in_doubt(&self, body: Body) -> Checked<Doubt> {
        // Use a timeout, because a call in a crashed process never returns. The call's lock has
        // expired by the time the timeout fires.
        if let Ok(paid) = timeout(3 * TTL, self.pay(Payer::Recovers, body)).await {
            expect("the interrupted payment", paid?, None)?;
            sleep(2 * TTL).await;
        }

        // Query up to twice. A delayed acquire request can recreate the payment's lock, and the key
        // isn't reported as in doubt until that lock expires.
        for _ in 0..2 {
            let doubt = self.operate(async |locks| locks.doubt(KEY).await).await?;
            if let Some(doubt) = doubt.value {
                return Ok(doubt);
            }
            sleep(TTL).await;
        }
        Err(Failure::Other("the payment has left no doubt".to_owned()))
    }

    /// Makes a payment. Returns its receipt, or `None` if the payment function failed.
    pub(super) async fn pay(&self, payer: Payer, body: Body) -> Checked<Option<u32>> {
        Self::receipt(self.call(payer, body, CENTS).await)
    }

    /// Pays a different amount for the same order. Returns the receipt, or `None` if the call is
    /// rejected with `DifferentRequest`.
    pub(super) async fn pay_other_amount(&self) -> Checked<Option<u32>> {
        match self.call(Payer::Recovers, Body::Charges, OTHER_CENTS).await {
            Err(PayError::Lock(LockError::DifferentRequest { .. })) => Ok(None),
            paid => Self::receipt(paid),
        }
    }

    async fn call(&self, payer: Payer, body: Body, cents: u32) -> Result<u32, PayError> {
        let paid = self.in_process(async |locks| {
            // Give a slow payment a longer ttl so that it needs fewer renewals. Every additional
            // request adds more fault cases to test.
            let ttl = if body == Body::ChargesSlowly {
                5 * TTL
            } else {
                TTL
            };
            let request = locks.lock(KEY).ttl(ttl);
            let request = match payer {
                Payer::Waits | Payer::Recovers => request.wait(10 * TTL),
                Payer::GivesUp => request.wait(TTL),
                Payer::Retries => request.retry(20),
            };
            let mut request = request
                .idempotent(Duration::from_hours(24))
                .name("work")
                .fingerprint(&cents)
                .at_most_once()
                .definite(|error| matches!(error, PayError::Declined));
            if matches!(payer, Payer::Recovers) {
                request = request.recover(SETTLE, || async { Ok(self.last_charge()) });
            }
            request.run(self.run_body(body)).await
        });
        paid.await
    }

    fn receipt(paid: Result<u32, PayError>) -> Checked<Option<u32>> {
        match paid {
            Ok(receipt) => Ok(Some(receipt)),
            Err(PayError::Declined | PayError::Timeout) => Ok(None),
            Err(PayError::Lock(LockError::InDoubt { .. })) => {
                Err(Failure::FalseDoubt("a payment is in doubt".to_owned()))
            }
            Err(PayError::Lock(error)) => Err(Failure::Other(format!("a payment: {error}"))),
        }
    }

    async fn run_body(&self, body: Body) -> Result<u32, PayError> {
        let work = if body == Body::ChargesSlowly {
            22_000
        } else {
            20
        };
        sleep(Duration::from_millis(work)).await;

        let charge = || self.charges.fetch_add(1, Ordering::Relaxed) + 1;
        match body {
            Body::Charges | Body::ChargesSlowly => Ok(charge()),
            Body::IsDeclined => Err(PayError::Declined),
            Body::TimesOutAfterCharge => {
                charge();
                Err(PayError::Timeout)
            }
            Body::CrashesBeforeCharge => crash().await,
            Body::CrashesAfterCharge => {
                charge();
                crash().await
            }
        }
    }

    /// Runs an operator's command, and retries it after errors that allow a retry.
    pub(super) async fn operate<T>(
        &self,
        command: impl AsyncFn(&LockManager) -> Result<T, LockError>,
    ) -> Checked<Answer<T>> {
        let mut tries = 0;
        let mut is_repeated = false;
        loop {
            tries += 1;
            let error = match self.in_process(&command).await {
                Ok(value) => return Ok(Answer { value, is_repeated }),
                Err(error) => error,
            };

            let pause = match error {
                _ if tries == MAX_TRIES => None,
                LockError::InDoubt { retry_after, .. } => retry_after,
                LockError::Busy { .. } => Some(TTL),
                _ => error.is_transient().then_some(TTL / 10),
            };
            is_repeated |= matches!(error, LockError::Store { .. });
            sleep(pause.ok_or_else(|| Failure::Other(format!("a command: {error}")))?).await;
        }
    }

    async fn in_process<T>(&self, work: impl AsyncFnOnce(&LockManager) -> T) -> T {
        let process = async {
            let builder = LockManager::builder().store(self.link.clone());
            let locks = builder.command_timeout(TTL / 3).build().await.unwrap();
            work(&locks).await
        };
        Process::new(1, 0.0)
            .enter(APPLICATION, || beside(process))
            .await
    }

    /// Waits for all background activity to finish, then checks the state of the provider and the
    /// store.
    pub(super) async fn audit(&self, charges: u32) -> Checked<()> {
        sleep(QUIET).await;
        let server = &self.link.server;
        let result = |key| server.step(|store| now(store.result(key_only(key, TTL))).unwrap());

        expect("the charges", self.charges.load(Ordering::Relaxed), charges)?;
        let receipt = result(KEY).map(|text| {
            let record: serde_json::Value = serde_json::from_str(&text).unwrap();
            record["result"].clone()
        });
        expect(
            "the saved receipt",
            receipt,
            self.last_charge().map(Into::into),
        )?;
        let holders = server.step(|store| store.holders(KEY));
        expect("the holders", holders, Vec::new())?;

        match result(MARK) {
            Some(mark) => Err(Failure::FalseDoubt(format!("a mark is left: {mark}"))),
            None => Ok(()),
        }
    }
}

async fn crash<T>() -> T {
    here().crash();
    pending().await
}
