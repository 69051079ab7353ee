//! Tests that a payment with `recover` charges exactly once. The payment provider has no
//! idempotency keys, and lists a charge only after a delay.
//!
//! Each attempt is recorded in the store by an in-progress marker, which the code calls a *mark*.
//! The marker contains a deadline, after which other calls assume that the attempt has stopped. A
//! *step* is one poll of a task.
//!
//! The wall clocks of the processes are days apart.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::link::{Link, Server, now};
use super::{Process, run};
use crate::store::{Lock, Store};
use crate::{LockError, LockManager, LockRequest, OnLost};

const TTL: Duration = Duration::from_secs(3);

/// The maximum delay before the payment provider lists a new charge. This delay is longer than the
/// ttl, so a charge can still be unlisted when the lock of a crashed call expires.
const SETTLE: Duration = Duration::from_secs(5);

const MARK: &str = "order%distlock.mark";

const WAIT: Duration = Duration::from_secs(30);

#[derive(Debug)]
enum PayError {
    Lock(#[allow(dead_code, reason = "a failed assertion shows it")] LockError),
    Declined,
    Timeout,
}

impl From<LockError> for PayError {
    fn from(error: LockError) -> PayError {
        PayError::Lock(error)
    }
}

/// How the payment provider responds to a charge request.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Answer {
    Receipt,
    Declined,
    TimeoutAfterCharge,
    TimeoutWithoutCharge,
}

const ANSWERS: [Answer; 4] = [
    Answer::Receipt,
    Answer::Declined,
    Answer::TimeoutAfterCharge,
    Answer::TimeoutWithoutCharge,
];

#[derive(Clone)]
struct World {
    link: Link,
    /// The time at which each charge becomes visible in the payment provider's list of charges.
    charges: Arc<Mutex<Vec<Instant>>>,
}

impl World {
    /// If `carries_marks` is true, the store creates and deletes at-most-once markers in the same
    /// requests that acquire and release the lock.
    fn new(carries_marks: bool) -> World {
        let server = Server::new(Process::new(0, 0.0));
        server.carries_marks.store(carries_marks, Ordering::Relaxed);
        World {
            link: Link {
                server,
                lost: 0.0,
                late: 0.0,
                flaw: None,
                batches: None,
            },
            charges: Arc::default(),
        }
    }

    async fn request(&self) -> LockRequest {
        LockManager::builder()
            .store(self.link.clone())
            .build()
            .await
            .unwrap()
            .lock("order")
            .ttl(TTL)
            .wait(WAIT)
    }

    async fn pay(self, work: Duration, answer: Answer) -> Result<(), PayError> {
        self.pay_by(self.request().await, work, answer).await
    }

    async fn pay_by(
        &self,
        request: LockRequest,
        work: Duration,
        answer: Answer,
    ) -> Result<(), PayError> {
        let find = || async {
            let is_listed = self
                .charges
                .lock()
                .unwrap()
                .iter()
                .any(|listed| *listed <= Instant::now());
            sleep(Duration::from_millis(300)).await;
            Ok(is_listed.then_some(()))
        };
        let charge = async {
            sleep(work).await;
            if matches!(answer, Answer::Receipt | Answer::TimeoutAfterCharge) {
                self.charges.lock().unwrap().push(Instant::now() + SETTLE);
            }
            sleep(Duration::from_millis(20)).await;
            match answer {
                Answer::Receipt => Ok(()),
                Answer::Declined => Err(PayError::Declined),
                _ => Err(PayError::Timeout),
            }
        };
        let request = request
            .idempotent(Duration::from_secs(3_600))
            .name("work")
            .at_most_once();
        request
            .definite(|error| matches!(error, PayError::Declined))
            .recover(SETTLE, find)
            .run(charge)
            .await
    }

    /// Makes a payment in a process that crashes after `steps` task polls. Returns whether the
    /// payment finished before the crash.
    async fn pay_until_crash(&self, steps: u64, work: Duration, answer: Answer) -> bool {
        let process = Process::new(1, 0.0);
        process.crash_after(steps);
        let mut call = process.spawn(self.clone().pay(work, answer));
        while !call.is_finished() && *process.steps_left.lock().unwrap() > 0 {
            drop(timeout(Duration::from_millis(100), &mut call).await);
        }
        call.is_finished()
    }

    /// Returns a summary of the charges, the locks, the saved result and the at-most-once marker.
    /// Tokens and timestamps are left out.
    fn state(&self) -> String {
        let key = |key| {
            let lock = Lock::new(key, "", TTL);
            let (holders, text) = self
                .link
                .server
                .step(|store| (store.holders(key), now(store.result(lock)).unwrap()));
            (
                holders.len(),
                text.map(|text| {
                    let (_, tail) = text.split_once("\"ttl\"")?;
                    Some(tail.split(",\"ended\"").next()?.to_owned())
                }),
            )
        };
        format!(
            "{:?}",
            (self.charges.lock().unwrap().len(), key("order"), key(MARK))
        )
    }

    /// Asserts that a healthy process can finish the payment with one call, and that the customer
    /// is charged exactly once.
    async fn assert_charged_once(&self, case: &str) {
        let world = World {
            link: Link {
                lost: 0.0,
                late: 0.0,
                ..self.link.clone()
            },
            ..self.clone()
        };
        let paid = Process::new(9, 0.0)
            .spawn(world.pay(Duration::ZERO, Answer::Receipt))
            .await
            .unwrap();
        assert!(paid.is_ok(), "{case}: {paid:?}");
        assert_eq!(self.charges.lock().unwrap().len(), 1, "{case}");
    }
}

#[test]
fn a_payment_is_charged_once_after_a_crash_at_any_step_of_the_call_or_its_recovery() {
    crash_at_each_step(true);
}

#[test]
#[ignore = "needs much CPU time"]
fn a_payment_is_charged_once_after_a_crash_if_its_marker_is_written_in_a_separate_request() {
    crash_at_each_step(false);
}

/// Crashes both a payment and its retry, at every combination of crash points. The payment runs for
/// longer than its `ttl`. In one case, it runs so long that it has to rewrite its at-most-once
/// marker. The retry runs `recover`, and may then run the payment function.
fn crash_at_each_step(carries_marks: bool) {
    let mut states = BTreeSet::new();
    for answer in ANSWERS {
        let work = if answer == Answer::TimeoutAfterCharge {
            7 * TTL
        } else {
            TTL
        } + TTL / 6;
        for first in 1.. {
            let first_call = async |world: &World| world.pay_until_crash(first, work, answer).await;
            let (has_ended, state) = run(0, async || {
                let world = World::new(carries_marks);
                let ended = (first_call(&world).await, world.state());
                world
                    .assert_charged_once(&format!("{answer:?}, a crash after {first} steps"))
                    .await;
                ended
            });
            // Many crash points leave the same state behind, so test recovery only once for each
            // distinct state.
            let mut is_swept = !states.insert(state);
            let mut second = 0;
            while !is_swept {
                second += 1;
                is_swept = run(0, async || {
                    let world = World::new(carries_marks);
                    first_call(&world).await;
                    let has_ended = world
                        .pay_until_crash(second, Duration::ZERO, Answer::Receipt)
                        .await;
                    world
                        .assert_charged_once(&format!(
                            "{answer:?}, crashes after {first} and {second} steps"
                        ))
                        .await;
                    has_ended
                });
            }
            if has_ended {
                break;
            }
        }
    }
    // On a store that deletes the at-most-once marker in a separate request, the marker still
    // exists just after the result is saved.
    let result = if carries_marks {
        "Some(None)), (0, None))"
    } else {
        "Some(None)), (0, Some("
    };
    // Check that the crashes covered every possible state of the store. In order, these are: an
    // at-most-once marker with its initial deadline, a marker with an extended deadline, an ended
    // marker, a cleared marker, and a saved result.
    for part in [":60000,", ":120000,", "ended", "(0, Some(None)))", result] {
        assert!(
            states.iter().any(|state| state.contains(part)),
            "no {part} in {states:?}"
        );
    }
}

#[test]
fn a_payment_is_charged_exactly_once_under_random_faults() {
    let millis = |most| Duration::from_millis(fastrand::u64(..most));
    for seed in 0..300 {
        run(seed, async || {
            let mut world = World::new(seed % 2 == 0);
            (world.link.lost, world.link.late) = (0.05, 0.05);
            for name in 1..=4 {
                let process = Process::new(name, 0.004);
                let call = world
                    .clone()
                    .pay(millis(5_000), fastrand::choice(ANSWERS).unwrap());
                process.spawn(timeout(millis(20_000), call));
                sleep(millis(4_000)).await;
                match fastrand::u8(..5) {
                    0 => process.crash(),
                    1 => process.freeze(millis(10_000)),
                    2 => process.block(millis(10_000)),
                    3 => world.link.server.cut(millis(5_000)),
                    _ => {}
                }
            }
            sleep(WAIT).await;
            world.assert_charged_once(&format!("seed {seed}")).await;
        });
    }
}

/// The process crashes immediately after the payment function makes the charge. The longer payments
/// have extended the deadline in their at-most-once marker at least twice by then.
#[test]
fn a_long_payment_is_not_charged_twice_after_a_crash() {
    for seconds in [19, 21, 59, 61, 150, 400] {
        run(0, async || {
            let world = World::new(true);
            let process = Process::new(1, 0.0);
            process.spawn(
                world
                    .clone()
                    .pay(Duration::from_secs(seconds), Answer::TimeoutAfterCharge),
            );
            while world.charges.lock().unwrap().is_empty() {
                sleep(Duration::from_millis(10)).await;
            }
            process.crash();
            world
                .assert_charged_once(&format!("a crash after {seconds} s"))
                .await;
        });
    }
}

/// The test removes the first call's lock from the store, but leaves its at-most-once marker. The
/// first call keeps running, because it doesn't notice the lost lock until its next renewal.
#[test]
fn the_next_holder_waits_until_the_lost_lease_would_have_expired() {
    run(0, async || {
        let world = World::new(true);
        let work = TTL / 10;
        let process = Process::new(1, 0.0);
        process.spawn(world.clone().pay(work, Answer::TimeoutAfterCharge));
        let holder = || world.link.server.step(|store| store.holders("order")).pop();
        while holder().is_none() {
            sleep(Duration::from_millis(1)).await;
        }
        let token = holder().unwrap();
        let lock = [Lock::new("order", &token, TTL)];
        world
            .link
            .server
            .step(|store| now(store.release(&lock, &|_, _| ())));
        let second = Process::new(2, 0.0).spawn(world.clone().pay(Duration::ZERO, Answer::Receipt));
        while world.charges.lock().unwrap().is_empty() {
            sleep(Duration::from_millis(1)).await;
        }
        process.crash();
        second.await.unwrap().unwrap();
        assert_eq!(world.charges.lock().unwrap().len(), 1);
    });
}

/// With `on_lost = finish`, nothing cancels the payment function. `settle` must therefore be
/// measured from when the function finishes, and not from when its lease expires.
#[test]
fn a_payment_that_outlives_its_lease_is_not_repeated() {
    run(0, async || {
        let world = World::new(false);
        let first = world.clone();
        Process::new(1, 0.0).spawn(async move {
            let request = first.request().await.max_hold(TTL).on_lost(OnLost::Finish);
            first
                .pay_by(request, 5 * TTL, Answer::TimeoutAfterCharge)
                .await
        });
        sleep(TTL).await;
        world.assert_charged_once("after `max_hold`").await;
        sleep(5 * TTL).await;
        assert_eq!(world.charges.lock().unwrap().len(), 1);
    });
}

/// The first process is frozen before it reads the reply that grants it the lock. Meanwhile, a
/// second process overwrites the first one's at-most-once marker and makes the charge.
#[test]
fn a_frozen_caller_does_not_charge_after_another_process_has_taken_over() {
    run(0, async || {
        let world = World::new(true);
        let frozen = Process::new(1, 0.0);
        let payer = world.clone();
        let first = frozen.spawn(async move {
            // Use `retry` instead of `wait`, because `wait` would try again with a new token, and
            // therefore with a new at-most-once marker.
            let request = payer.request().await.wait(Duration::ZERO).retry(3);
            payer.pay_by(request, Duration::ZERO, Answer::Receipt).await
        });

        let holders = || world.link.server.step(|store| store.holders("order"));
        world
            .link
            .server
            .latency
            .set(Duration::from_millis(10))
            .unwrap();
        while holders().is_empty() {
            sleep(Duration::from_millis(1)).await;
        }
        frozen.freeze(WAIT * 2 / 3);

        let second = world
            .clone()
            .pay(Duration::ZERO, Answer::TimeoutAfterCharge);
        Process::new(2, 0.0)
            .spawn(second)
            .await
            .unwrap()
            .unwrap_err();

        first.await.unwrap().unwrap();
        assert_eq!(world.charges.lock().unwrap().len(), 1);
    });
}
