//! Plays one case, and decides whether it has passed.
//!
//! Every case ends in the same way. The rival acquires all keys, any request that is still held
//! back is delivered, and the rival then checks that the keys are free and the result is intact.
//! The `ttl` is longer than the test, so a lock that isn't released makes the case fail.

mod steps;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use distlock::{LockError, LockManager};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use harness::interceptor::{Interceptor, Request};
use tokio::time::sleep;

use super::cases::Shape;
use super::ledger::{Ending, Ledger};
use crate::call::{Outcome, hold};
use crate::context::{Context, LONG, TTL, until};
use crate::fixture::Entry;

/// The subject's `command_timeout`. On a slow machine, additional requests can time out, which only
/// adds more faults to the case.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Some requests can't be overtaken, for example on ZooKeeper's only connection. If nothing happens
/// for this long, the request is delivered before its event.
const MAX_STANDSTILL: Duration = Duration::from_secs(2);

/// The same limit during an operator's command, whose requests time out only after 5 s.
const MAX_COMMAND_STANDSTILL: Duration = Duration::from_secs(7);

/// The limits of a fault that blocks the scenario even though the subject keeps sending requests.
const MAX_FAULT_TIME: Duration = Duration::from_secs(10);
const MAX_REJECTIONS: usize = 24;

/// distlock repeats a release for at least 5 s. An acquisition that arrives later than that may
/// keep its lock until the `ttl` expires.
const MAX_COVERED_DELAY: Duration = Duration::from_secs(4);

const POLL: Duration = Duration::from_millis(20);

pub(super) type Scenario = for<'a> fn(&'a Stage<'a>) -> LocalBoxFuture<'a, ()>;

/// A call, or the code that runs under its lock.
pub(super) type Step<'a> = LocalBoxFuture<'a, Outcome>;

pub(super) struct Stage<'a> {
    pub(super) cx: &'a Context,
    pub(super) subject: LockManager,
    /// Three new keys, in ascending order. In a cluster, only `c` is on the last node.
    pub(super) a: &'a str,
    pub(super) b: &'a str,
    pub(super) c: &'a str,
    pub(super) ledger: Ledger,
    interceptor: Interceptor,
    /// The shape of the fault, once a request has been chosen.
    shape: Arc<OnceLock<Shape>>,
    is_subjects_turn: Cell<bool>,
    max_standstill: Cell<Duration>,
    last_payment: Cell<Option<Payment>>,
    allows_loss: Cell<bool>,
    allows_leftover_locks: Cell<bool>,
    /// Whether the scenario has reached the last point at which a request is delivered.
    is_delivery_due: Cell<bool>,
    was_delivered_early: Cell<bool>,
    unexpected_error: RefCell<Option<String>>,
}

#[derive(Clone, Copy)]
enum Payment {
    Idempotent,
    AtMostOnce,
}

/// What happened in one run of a scenario.
pub(super) struct Run {
    pub(super) requests: Vec<Request>,
    pub(super) case: Option<(Request, Shape)>,
    pub(super) verdict: Verdict,
    /// An error from one of the subject's calls that only a fault or a slow machine can explain.
    pub(super) unexpected_error: Option<String>,
}

#[derive(PartialEq)]
pub(super) enum Verdict {
    Passed,
    /// The case passed, but the scenario couldn't continue until the fault had ended.
    DeliveredEarly,
    /// Nothing went wrong, except that a lock stayed held after a delay that allows this.
    TooLateToJudge,
    Failed(String),
}

impl Stage<'_> {
    /// Runs a scenario on new keys, and injects a fault into the first request that `choose` returns
    /// a shape for.
    pub(super) async fn play(
        cx: &Context,
        number: usize,
        scenario: Scenario,
        mut choose: impl FnMut(&Request) -> Option<Shape> + Send + 'static,
    ) -> Run {
        let interceptor = Interceptor::start(&cx.url());
        let mut subject = None;
        until("the subject to connect", async || {
            subject = connect(cx, &interceptor).await.ok();
            subject.is_some()
        })
        .await;

        let keys = [('a', 0..2_500), ('b', 2_500..5_000), ('c', 11_000..16_384)]
            .map(|(name, slots)| key_in(slots, &format!("case{number}{name}")));
        let shape = Arc::new(OnceLock::new());
        let chosen = shape.clone();
        interceptor.arm(&keys, move |request| {
            let shape = choose(request)?;
            Some(chosen.get_or_init(|| shape).fault())
        });

        let stage = Stage {
            cx,
            subject: subject.unwrap(),
            a: &keys[0],
            b: &keys[1],
            c: &keys[2],
            ledger: Ledger::default(),
            interceptor,
            shape,
            is_subjects_turn: Cell::default(),
            max_standstill: Cell::new(MAX_STANDSTILL),
            last_payment: Cell::default(),
            allows_loss: Cell::default(),
            allows_leftover_locks: Cell::default(),
            is_delivery_due: Cell::default(),
            was_delivered_early: Cell::default(),
            unexpected_error: RefCell::default(),
        };
        let verdict = stage.judge(scenario).await;

        stage.interceptor.disarm();
        stage.subject.shutdown(Duration::ZERO).await;
        let history = stage.interceptor.history();
        Run {
            requests: history.requests,
            case: history.fault.map(|it| it.0).zip(stage.shape.get().copied()),
            verdict,
            unexpected_error: stage.unexpected_error.take(),
        }
    }

    async fn judge(&self, scenario: Scenario) -> Verdict {
        let whole = async {
            scenario(self).await;
            self.audit().await;
        };
        let verdict = tokio::select! {
            ended = AssertUnwindSafe(whole).catch_unwind() => match ended {
                Err(panic) => Verdict::Failed(match panic.downcast::<String>() {
                    Ok(message) => *message,
                    Err(_) => "the scenario panicked".to_owned(),
                }),
                Ok(()) if self.was_delivered_early.get() => Verdict::DeliveredEarly,
                Ok(()) => Verdict::Passed,
            },
            verdict = self.supervise() => verdict,
        };
        self.ledger.violation().map_or(verdict, Verdict::Failed)
    }

    /// The steps that follow every scenario.
    async fn audit(&self) {
        self.rival_holds_all_keys().await;
        self.deliver().await;
        self.rival_holds_all_keys().await;

        // The ledger checks whether this payment runs, and what it returns.
        let _ = match self.last_payment.get() {
            Some(Payment::Idempotent) => self.pay(self.rival(self.a)).await,
            Some(Payment::AtMostOnce) => self.charge(self.rival(self.a), Ending::Succeeds).await,
            None => Ok(0),
        };

        // A copy on one of Redlock's servers doesn't keep the rival out, so look for it.
        if self.cx.url().starts_with("redlock") && !self.allows_leftover_locks.get() {
            while !self.entries().await.is_empty() {
                sleep(POLL).await;
            }
        }
    }

    async fn rival_holds_all_keys(&self) {
        if self.allows_leftover_locks.get() {
            self.cx.expire(self.a).await;
        }

        // Acquire only the keys that the subject is known or suspected to have used.
        let requests = self.interceptor.history().requests;
        let is_used = |index| {
            let mentions = |it: &Request| it.keys.as_ref().is_none_or(|it| it.contains(&index));
            index == 0 || requests.iter().any(mentions)
        };
        let keys = [self.a, self.b, self.c].into_iter().enumerate();
        let keys = keys.filter_map(|(index, key)| is_used(index).then_some(key));

        let guard = hold(self.cx.other.lock_all(keys).wait(TTL)).await;
        self.ledger.add_holder(guard.lease());
        self.check_exclusion(guard.lease()).await;

        let status = self.cx.other.status(self.a).await.unwrap();
        if status.holders.iter().any(|holder| holder.is_revoked) {
            self.ledger.fail("the next holder was revoked");
        }
        guard.release().await.unwrap();
    }

    /// Ends a fault that blocks the scenario. Returns only if the case can't finish.
    async fn supervise(&self) -> Verdict {
        let begin = Instant::now();
        let mut last_change = ((0, 0, MAX_STANDSTILL), begin);
        while begin.elapsed() < LONG {
            sleep(5 * POLL).await;
            if let Some(violation) = self.ledger.violation() {
                return Verdict::Failed(violation);
            }

            let history = self.interceptor.history();
            let progress = (
                history.requests.len(),
                self.ledger.holders(),
                self.max_standstill.get(),
            );
            if progress != last_change.0 {
                last_change = (progress, Instant::now());
            }

            match (history.fault, history.delivered_at) {
                (Some((.., since)), None)
                    if last_change.1.elapsed() > self.max_standstill.get()
                        || since.elapsed() > MAX_FAULT_TIME
                        || history.rejections >= MAX_REJECTIONS =>
                {
                    self.was_delivered_early.set(!self.is_delivery_due.get());
                    self.interceptor.deliver().await;
                }
                (Some((.., since)), Some(delivered))
                    if delivered - since > MAX_COVERED_DELAY
                        && self.shape.get() != Some(&Shape::KeepsFailing)
                        && delivered.elapsed() > LONG / 4 =>
                {
                    return Verdict::TooLateToJudge;
                }
                _ => {}
            }
        }

        let left = self.entries().await;
        Verdict::Failed(format!("a lock stays held, or a call hangs: {left:?}"))
    }

    /// Lists what the store contains for this case's keys.
    async fn entries(&self) -> Vec<(String, Entry)> {
        let mut entries = self.cx.entries().await;
        entries.retain(|(key, _)| [self.a, self.b, self.c].contains(&key.as_str()));
        entries
    }
}

async fn connect(cx: &Context, interceptor: &Interceptor) -> Result<LockManager, LockError> {
    let builder = cx.builder_at(interceptor.url()).owner("subject");
    builder.command_timeout(TIMEOUT).build().await
}

/// Returns a key that begins with `name`, and whose Redis Cluster slot is in the given range.
fn key_in(slots: Range<u16>, name: &str) -> String {
    let slot = |key: &str| {
        let add_byte = |crc: u16, byte: u8| {
            let shift = |crc: u16, _| (crc << 1) ^ ((crc >> 15) * 0x1021);
            (0..8).fold(crc ^ (u16::from(byte) << 8), shift)
        };
        key.bytes().fold(0, add_byte) % 16_384
    };

    let mut keys = (0..u16::MAX).map(|suffix| format!("{name}{suffix}"));
    keys.find(|key| slots.contains(&slot(key))).unwrap()
}
