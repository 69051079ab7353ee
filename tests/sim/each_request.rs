//! Runs payments and operator commands while injecting a fault into each request in turn.
//!
//! A scenario first runs without faults, to count its requests. It then runs once for each
//! combination of a request and a fault. There are three faults: the request is lost, its reply is
//! lost, or the request arrives late. A late request is tested with every possible delay: after one
//! later request, after two, and so on. Reads have no side effects, so the only fault that we test
//! for a read is losing the request.
//!
//! A scenario checks the responses as it goes, and returns the expected final number of charges for
//! the order. [`World::audit`] then checks the charges, the result, the locks and the in-progress
//! marker. The marker, or *mark*, records that an at-most-once attempt has started.

#![allow(
    clippy::needless_pass_by_value,
    reason = "the scenarios pass literals and closures"
)]

mod world;

use std::iter::once;
use std::sync::OnceLock;
use std::time::Duration;

use futures_util::future::try_join;
use tokio::time::sleep;

use self::world::{Body, Checked, Failure, KEY, MARK, Payer, SETTLE, TTL, World, expect};
use super::link::fault::{Fault, PlannedFault};
use super::run;
use crate::store::is_cleared_mark;
use crate::{Doubt, LockError, Recovery};

/// The maximum number of failed cases that a test prints.
const MAX_SHOWN: usize = 12;

#[test]
fn a_repeated_payment_returns_the_first_receipt() {
    for payer in [Payer::Waits, Payer::Retries] {
        sweep(LateMark::IsRefused, async |world| {
            world.expect_receipt(payer, 1).await?;
            world.expect_receipt(payer, 1).await?;
            Ok(1)
        });
    }
}

#[test]
fn concurrent_payments_charge_once() {
    sweep(LateMark::IsRefused, async |world| {
        let pay = || world.expect_receipt(Payer::Waits, 1);
        try_join(pay(), pay()).await?;
        Ok(1)
    });
}

#[test]
fn a_long_payment_holds_its_lock_and_charges_once() {
    sweep(LateMark::IsRefused, async |world| {
        let paid = world.pay(Payer::Waits, Body::ChargesSlowly).await;
        expect("the payment", paid?, Some(1))?;
        Ok(1)
    });
}

#[test]
fn a_declined_payment_does_not_leave_the_key_in_doubt() {
    sweep(LateMark::IsRefused, async |world| {
        let declined = world.pay(Payer::Waits, Body::IsDeclined).await;
        expect("the declined payment", declined?, None)?;
        Ok(0)
    });
}

#[test]
fn a_declined_payment_can_be_retried() {
    for payer in [Payer::Waits, Payer::Retries] {
        sweep(LateMark::MayStay, async |world| {
            let declined = world.pay(payer, Body::IsDeclined).await;
            expect("the declined payment", declined?, None)?;
            world.expect_receipt(payer, 1).await?;
            Ok(1)
        });
    }
}

/// The outage lasts longer than the call and its lease, so distlock has to delete the at-most-once
/// marker without holding the lock.
#[test]
fn the_at_most_once_marker_is_cleaned_up_after_an_outage_at_any_point() {
    let scenario = async |world: &World| {
        // Ignore the result, because the call fails if the outage starts before the payment
        // function runs.
        drop(world.pay(Payer::GivesUp, Body::Charges).await);
        Ok(world.last_charge().unwrap_or(0))
    };
    for carries_marks in [true, false] {
        for request in 0..play(carries_marks, None, &scenario).requests.len() {
            let fault = (request, Fault::Outage(4 * TTL));
            let checked = play(carries_marks, Some(fault), &scenario).checked;
            assert!(
                checked.is_ok(),
                "carries_marks = {carries_marks}, request {request}: {checked:?}"
            );
        }
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn a_retry_recovers_from_a_crash() {
    for crash in [Body::CrashesBeforeCharge, Body::CrashesAfterCharge] {
        sweep(LateMark::MayStay, async |world| {
            world.leave_in_doubt(crash).await?;
            world.expect_receipt(Payer::Recovers, 1).await?;
            Ok(1)
        });
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn resolve_saves_a_result_for_an_in_doubt_key() {
    for body in [Body::TimesOutAfterCharge, Body::CrashesAfterCharge] {
        sweep(LateMark::MayStay, async |world| {
            world.leave_in_doubt(body).await?;
            resolve(world, 1).await?;
            world.expect_receipt(Payer::Waits, 1).await?;
            Ok(1)
        });
    }
}

/// An operator calls `resolve` twice, either to correct a wrong receipt or to enter the same
/// receipt again.
#[test]
#[ignore = "needs much CPU time"]
fn a_second_resolve_overwrites_the_first() {
    for first in [7, 1] {
        sweep(LateMark::MayStay, async |world| {
            world.leave_in_doubt(Body::TimesOutAfterCharge).await?;
            resolve(world, first).await?;
            resolve(world, 1).await?;
            world.expect_receipt(Payer::Waits, 1).await?;
            Ok(1)
        });
    }
}

#[test]
fn a_payment_can_be_charged_again_after_its_key_is_forgotten() {
    sweep(LateMark::MayStay, async |world| {
        world.pay(Payer::Waits, Body::Charges).await?;
        let forget = world.operate(async |locks| locks.forget(KEY).await);
        forget.await?.expect("`forget`", true, false)?;
        world.expect_receipt(Payer::Waits, 2).await?;
        Ok(2)
    });
}

#[test]
fn forget_never_lets_an_in_doubt_payment_run_again() {
    for body in [Body::TimesOutAfterCharge, Body::CrashesAfterCharge] {
        sweep(LateMark::MayStay, async |world| {
            world.leave_in_doubt(body).await?;
            let is_rejected = world.operate(async |locks| match locks.forget(KEY).await {
                Err(LockError::InDoubt { .. }) => Ok(true),
                forgotten => forgotten.map(|_| false),
            });
            is_rejected.await?.expect("the rejection", true, true)?;
            world.expect_receipt(Payer::Recovers, 1).await?;
            Ok(1)
        });
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn forget_doubt_lets_an_uncharged_payment_run_again() {
    sweep(LateMark::MayStay, async |world| {
        let doubt = world.leave_in_doubt(Body::CrashesBeforeCharge).await?;
        let forget = world.operate(async |locks| locks.forget_doubt(&doubt).await);
        forget.await?.expect("`forget_doubt`", true, false)?;
        world.expect_receipt(Payer::Waits, 1).await?;
        Ok(1)
    });
}

#[test]
fn recover_saves_the_charge_that_it_finds() {
    sweep(LateMark::MayStay, async |world| {
        let doubt = world.leave_in_doubt(Body::CrashesAfterCharge).await?;
        recover(world, &doubt, Recovery::Found(1)).await?;
        world.expect_receipt(Payer::Waits, 1).await?;
        Ok(1)
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn recover_allows_a_new_attempt_if_it_finds_no_charge() {
    sweep(LateMark::MayStay, async |world| {
        let doubt = world.leave_in_doubt(Body::CrashesBeforeCharge).await?;
        recover(world, &doubt, Recovery::NotDone).await?;
        world.expect_receipt(Payer::Waits, 1).await?;
        Ok(1)
    });
}

/// A recovery job misses the charge, as if it had looked up the wrong order. The client's retry
/// then does its own lookup, and finds the charge.
#[test]
#[ignore = "needs much CPU time"]
fn a_retry_does_not_charge_again_even_if_the_recovery_job_missed_the_first_charge() {
    for body in [Body::TimesOutAfterCharge, Body::CrashesAfterCharge] {
        sweep(LateMark::MayStay, async |world| {
            let doubt = world.leave_in_doubt(body).await?;
            recover(world, &doubt, Recovery::NotDone).await?;
            world.expect_receipt(Payer::Recovers, 1).await?;
            Ok(1)
        });
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn a_retry_runs_the_payment_if_neither_it_nor_the_recovery_job_finds_an_earlier_charge() {
    sweep(LateMark::MayStay, async |world| {
        let doubt = world.leave_in_doubt(Body::CrashesBeforeCharge).await?;
        recover(world, &doubt, Recovery::NotDone).await?;
        world.expect_receipt(Payer::Recovers, 1).await?;
        Ok(1)
    });
}

/// Covers three outcomes of the first attempt: it succeeded, it timed out, or it crashed.
#[test]
#[ignore = "needs much CPU time"]
fn a_retry_with_a_different_amount_is_rejected() {
    for body in [
        Body::Charges,
        Body::TimesOutAfterCharge,
        Body::CrashesAfterCharge,
    ] {
        sweep(LateMark::MayStay, async |world| {
            if body == Body::Charges {
                world.expect_receipt(Payer::Waits, 1).await?;
            } else {
                world.leave_in_doubt(body).await?;
            }

            expect("the other amount", world.pay_other_amount().await?, None)?;
            world.expect_receipt(Payer::Recovers, 1).await?;
            Ok(1)
        });
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn a_retry_with_a_different_amount_is_still_rejected_after_recovery() {
    for recovery in [Recovery::NotDone, Recovery::Found(1)] {
        sweep(LateMark::MayStay, async |world| {
            let doubt = world.leave_in_doubt(Body::TimesOutAfterCharge).await?;
            recover(world, &doubt, recovery.clone()).await?;

            expect("the other amount", world.pay_other_amount().await?, None)?;
            world.expect_receipt(Payer::Recovers, 1).await?;
            Ok(1)
        });
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn the_amount_may_change_if_the_first_attempt_did_not_charge() {
    sweep(LateMark::MayStay, async |world| {
        let doubt = world.leave_in_doubt(Body::CrashesBeforeCharge).await?;
        recover(world, &doubt, Recovery::NotDone).await?;

        expect("the other amount", world.pay_other_amount().await?, Some(1))?;
        Ok(1)
    });
}

/// The operator's `recover` command fails. One of the command's requests may be delayed, and may
/// then change the at-most-once marker after the command has returned.
#[test]
fn a_retry_recovers_after_a_failed_lookup() {
    sweep(LateMark::MayStay, async |world| {
        let doubt = world.leave_in_doubt(Body::CrashesAfterCharge).await?;
        let recover = world.operate(async |locks| {
            let lookup = async { Err::<Option<u32>, _>(LockError::NotInstalled) };
            Ok(locks.recover(&doubt, lookup).await.is_err())
        });
        recover
            .await?
            .expect("the failure of `recover`", true, true)?;
        world.expect_receipt(Payer::Recovers, 1).await?;
        Ok(1)
    });
}

async fn resolve(world: &World, receipt: u32) -> Checked<()> {
    let resolve = world.operate(async |locks| locks.resolve(KEY, &receipt).await);
    resolve.await?.expect("`resolve`", true, true)
}

/// Calls `LockManager::recover`, and tries again after the settle time if it returns `TooEarly`. If
/// `expected` is `NotDone`, the lookup finds nothing, even if there was a charge.
async fn recover(world: &World, doubt: &Doubt, expected: Recovery<u32>) -> Checked<()> {
    let found = match expected {
        Recovery::NotDone => None,
        _ => world.last_charge(),
    };
    let recover = world.operate(async |locks| {
        let lookup = || async { Ok::<_, LockError>(found) };
        match locks.recover(doubt, lookup()).await? {
            Recovery::TooEarly { .. } => sleep(TTL + SETTLE + Duration::from_millis(100)).await,
            recovery => return Ok(recovery),
        }
        locks.recover(doubt, lookup()).await
    });
    recover
        .await?
        .expect("`recover`", expected, Recovery::Changed)
}

/// What to expect if the write that creates an at-most-once marker is delayed until after its
/// attempt has finished.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LateMark {
    /// The delayed write must have no effect. This applies to scenarios with only one attempt.
    IsRefused,
    /// The delayed write may wrongly leave the key in doubt, as the guarantees page describes.
    MayStay,
}

/// Runs `scenario` once for every combination of a fault and a request, on two kinds of store. The
/// first kind updates at-most-once markers in the requests that acquire and release the lock. The
/// second kind needs separate requests to update them.
fn sweep(late_mark: LateMark, scenario: impl AsyncFn(&World) -> Checked<u32>) {
    let mut cases = 0;
    let mut failures = Vec::new();
    for carries_marks in [true, false] {
        let play = |fault| play(carries_marks, fault, &scenario);
        let faultless = play(None);
        faultless
            .checked
            .expect("the scenario passes without a fault");

        for (request, may_write) in faultless.requests.into_iter().enumerate() {
            for fault in faults(may_write) {
                let played = play(Some((request, fault)));
                // If the scenario ended before the delayed request was delivered, the request was
                // effectively lost. Longer delays would have the same effect, so skip them.
                if matches!(fault, Fault::Late(_)) && played.change.is_none() {
                    break;
                }

                cases += 1;
                let may_doubt = late_mark == LateMark::MayStay && played.has_late_mark(fault);
                match played.checked {
                    Ok(()) => {}
                    Err(Failure::FalseDoubt(_)) if may_doubt => {}
                    Err(Failure::FalseDoubt(text) | Failure::Other(text)) => {
                        failures.push(format!(
                            "carries_marks = {carries_marks}, request {request}, {fault:?}: {text}"
                        ));
                    }
                }
            }
        }
    }

    println!("{cases} cases");
    assert!(
        failures.is_empty(),
        "{} of {cases} cases have failed:\n{}",
        failures.len(),
        failures[..failures.len().min(MAX_SHOWN)].join("\n")
    );
}

/// Returns the faults to inject into one request. For a write, the iterator yields longer and
/// longer delays, and never ends.
fn faults(may_write: bool) -> impl Iterator<Item = Fault> {
    let of_writes = once(Fault::Unanswered).chain((1..).map(Fault::Late));
    once(Fault::Lost).chain(of_writes.take_while(move |_| may_write))
}

/// The outcome of running a scenario once.
struct Played {
    checked: Checked<()>,
    /// One flag per request, which is true if the request may write to the store.
    requests: Vec<bool>,
    /// The at-most-once marker before and after the faulty request, or `None` if the store never
    /// applied the request.
    change: Option<[Option<String>; 2]>,
}

impl Played {
    /// Returns whether a delayed request has created an at-most-once marker.
    fn has_late_mark(&self, fault: Fault) -> bool {
        let is_mark = |text: &Option<String>| text.as_ref().is_some_and(|it| !is_cleared_mark(it));
        let has_created = |[before, after]: &[_; 2]| !is_mark(before) && is_mark(after);
        matches!(fault, Fault::Late(_)) && self.change.as_ref().is_some_and(has_created)
    }
}

fn play(
    carries_marks: bool,
    fault: Option<(usize, Fault)>,
    scenario: &impl AsyncFn(&World) -> Checked<u32>,
) -> Played {
    run(0, async || {
        let fault = fault.map(|(request, fault)| PlannedFault {
            request,
            fault,
            watched: MARK,
            change: OnceLock::new(),
        });
        let world = World::new(carries_marks, fault);
        let checked = match scenario(&world).await {
            Ok(charges) => world.audit(charges).await,
            Err(failure) => Err(failure),
        };
        Played {
            checked,
            requests: world.requests(),
            change: world.change(),
        }
    })
}
