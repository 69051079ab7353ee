//! Defines the workload, which is the mix of calls that a client's tasks make.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use distlock::LockError;
use fastrand::Rng;
use harness::holders::NotingPolls;

use super::bodies::{Work, Worker};
use super::charging::charge;
use super::exclusive::{
    barred, both_tried, both_waited, bounded, finished, guarded, nested, on_thread, siblings,
    tried, unwatched, waited,
};
use super::paying::{self, receive};
use super::posting::post;
use super::shared::{
    both_read, permit_nested, permit_tried, permit_waited, read_tried, read_waited, write_nested,
    write_tried, write_waited,
};
use crate::scale::{scaled, scaled_millis};
use crate::timestamp::Timestamp;

/// The number of permits in each semaphore.
pub(crate) const PERMITS: u32 = 3;
/// The number of keys for each lock type. Read-write locks and semaphores use only the first two
/// keys, and choose the first one most of the time.
pub(crate) const KEYS: u32 = 5;

/// How many of the exclusive keys the long-running task uses.
const LONG_HELD: u32 = 3;

/// How long the idempotent calls all compete for the same order ID before moving on to the next
/// one.
const ORDER_PERIOD: Duration = Duration::from_millis(100);
/// How many orders back a call may go when it retries an old payment.
const EARLIER_ORDERS: u32 = 100;
/// How many charges back an at-most-once call may go. Half of these calls retry a recent charge, so
/// that they hit in-doubt keys both before and after the `settle` period has elapsed.
const EARLIER_CHARGES: u32 = 20;

/// Returns the ID of the order that all clients are currently trying to pay.
pub(crate) fn current_order() -> u32 {
    u32::try_from(Timestamp::now().periods(scaled(ORDER_PERIOD))).unwrap_or_default()
}

/// The kinds of calls that a task can make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Call {
    Tried,
    Waited,
    Nested,
    Siblings,
    Barred,
    Finished,
    Bounded,
    Unwatched,
    BothWaited,
    BothTried,
    Guarded,
    Blocking,
    ReadWaited,
    ReadTried,
    BothRead,
    WriteWaited,
    WriteTried,
    WriteNested,
    PermitWaited,
    PermitTried,
    PermitNested,
    Paid,
    Charged,
    Posted,
    Suspended,
    Resumed,
}

/// The kinds of calls that the long-running task makes.
const LONG_RUNNING: [Call; 2] = [Call::Tried, Call::Waited];
/// The calls that take exclusive locks. Calls that need two locks succeed less often, so they are
/// listed twice to run more often. `Blocking` is also listed twice, because every run needs at
/// least one successful blocking call.
pub(crate) const EXCLUSIVE: [Call; 15] = [
    Call::Tried,
    Call::Waited,
    Call::Nested,
    Call::Siblings,
    Call::Barred,
    Call::Finished,
    Call::Bounded,
    Call::Unwatched,
    Call::BothWaited,
    Call::BothWaited,
    Call::BothTried,
    Call::BothTried,
    Call::Guarded,
    Call::Blocking,
    Call::Blocking,
];
/// The calls that take read-write locks. There are more readers than writers, so that several
/// readers often hold a lock at the same time.
pub(crate) const READERS_AND_WRITERS: [Call; 9] = [
    Call::ReadWaited,
    Call::ReadWaited,
    Call::ReadTried,
    Call::ReadTried,
    Call::BothRead,
    Call::BothRead,
    Call::WriteWaited,
    Call::WriteTried,
    Call::WriteNested,
];
pub(crate) const PERMITTED: [Call; 4] = [
    Call::PermitWaited,
    Call::PermitWaited,
    Call::PermitTried,
    Call::PermitNested,
];
/// The idempotent calls, which simulate paying for an order. Each order has its own lock key.
pub(crate) const PAYING: [Call; 1] = [Call::Paid];
/// The at-most-once calls. Their lock keys contain order numbers.
pub(crate) const CHARGING: [Call; 1] = [Call::Charged];
/// The calls that send HTTP requests. Their idempotency keys are based on order numbers.
pub(crate) const POSTING: [Call; 1] = [Call::Posted];
/// The calls that suspend an exclusive lock or resume it with a ticket. They are made by dedicated
/// tasks in `tickets.rs`.
pub(crate) const TICKETED: [Call; 2] = [Call::Suspended, Call::Resumed];

impl Call {
    /// Whether dropping the call's future also stops its locked function. The test only cancels
    /// such calls, because the journal can't represent a function that keeps running after its call
    /// ends.
    fn is_cancellable(self) -> bool {
        !matches!(self, Call::Blocking | Call::Posted)
    }

    fn is_shared(self) -> bool {
        !EXCLUSIVE.contains(&self) && !TICKETED.contains(&self)
    }

    /// Whether the call limits how long it holds the lock. If so, a function that runs too long
    /// must be cancelled even when no fault is injected.
    fn is_bounded(self) -> bool {
        matches!(self, Call::Bounded | Call::Unwatched)
    }
}

/// Returns the kinds of calls that a task makes. Task 0 holds its locks for a long time, so that
/// nearly every fault happens while a lock is held.
fn call_mix(task: usize, only_exclusive: bool) -> &'static [Call] {
    match task {
        0 => &LONG_RUNNING,
        3 if !only_exclusive => &READERS_AND_WRITERS,
        4 if !only_exclusive => &PERMITTED,
        5 | 6 => &PAYING,
        7 => &CHARGING,
        8.. => &POSTING,
        _ => &EXCLUSIVE,
    }
}

/// Makes calls until `stopping` is set. Each round goes through the task's list of calls in a new
/// random order.
pub(super) async fn call_on(
    worker: Worker,
    mut random: Rng,
    task: usize,
    only_exclusive: bool,
    stopping: Arc<AtomicBool>,
) {
    let mut calls = Vec::new();
    while !stopping.load(Ordering::Relaxed) {
        if calls.is_empty() {
            calls = call_mix(task, only_exclusive).to_vec();
            random.shuffle(&mut calls);
        }
        let Some(call) = calls.pop() else { return };
        call_once(&worker, &mut random, call, task == 0).await;
        // Pause between calls to give other tasks a chance.
        tokio::time::sleep(scaled_millis(random.u64(..20))).await;
    }
}

async fn call_once(worker: &Worker, random: &mut Rng, call: Call, is_long_running: bool) {
    let keys = keys(random, call, is_long_running, worker.preferred_key);
    let work = Work {
        steps: steps(random, call, is_long_running),
        writes: random.bool(),
        checks_lease: false,
    };
    let future = Box::pin(make(worker, call, keys, work, random.fork()));
    let outcome = journaled(worker, random, call, keys[0], future).await;
    if call.is_bounded() && work.steps >= OVERLONG_STEPS && matches!(outcome, Some(Ok(()))) {
        worker.complain(&format!(
            "seen a body of {call:?} come to its end after {} steps",
            work.steps
        ));
    }
    if random.u8(..6) == 0 {
        worker.read(&format!("x:{}", keys[0] % KEYS)).await;
    }
}

/// Runs a call, and writes a `call` line to the journal before it and a `done` line after it.
/// Returns `None` if the call was cancelled on purpose.
pub(super) async fn journaled<T>(
    worker: &Worker,
    random: &mut Rng,
    call: Call,
    key: u32,
    future: impl Future<Output = Result<T, LockError>>,
) -> Option<Result<T, LockError>> {
    worker
        .journal
        .note(&worker.name, &format!("call {call:?} {key}"));
    let future = NotingPolls::of(future);
    // Cancel some calls at random, to check that cancellation cleans up properly.
    let outcome = if random.u8(..10) == 0 && call.is_cancellable() {
        tokio::time::timeout(scaled_millis(random.u64(1..300)), future)
            .await
            .ok()
    } else {
        Some(future.await)
    };
    let how = match &outcome {
        None => "dropped".to_owned(),
        Some(Ok(_)) => "ok".to_owned(),
        Some(Err(error)) => outcome_of(error),
    };
    worker.journal.note(&worker.name, &format!("done {how}"));
    outcome
}

/// Picks two different keys for a call. The long-running task never locks the last few keys, so
/// that the other tasks can make progress. Each client favors one of those keys, so that its own
/// tasks contend for the same lock and hand it over to each other.
pub(super) fn keys(
    random: &mut Rng,
    call: Call,
    is_long_running: bool,
    preferred_key: u32,
) -> [u32; 2] {
    if matches!(call, Call::Paid | Call::Posted) {
        let back = if random.u8(..8) == 0 {
            random.u32(..EARLIER_ORDERS)
        } else {
            0
        };
        return [current_order().saturating_sub(back), 0];
    }
    if CHARGING.contains(&call) {
        let back = if random.bool() {
            random.u32(..EARLIER_CHARGES)
        } else {
            0
        };
        return [current_order().saturating_sub(back), 0];
    }
    if call.is_shared() {
        let key = u32::from(random.u8(..5) == 0);
        return [key, 1 - key];
    }
    let key = match random.u8(..4) {
        _ if is_long_running => random.u32(..LONG_HELD),
        0 => random.u32(..KEYS),
        _ => LONG_HELD + preferred_key % (KEYS - LONG_HELD),
    };
    [key, (key + random.u32(1..KEYS)) % KEYS]
}

/// A number of work steps that is large enough to exceed any call's time limit. Each step takes at
/// least 3 ms.
const OVERLONG_STEPS: u32 = 400;

/// Picks how much work a locked function does. Some functions run for longer than the ttl, or even
/// twice the ttl, so their leases will expire unless they are renewed.
fn steps(random: &mut Rng, call: Call, is_long_running: bool) -> u32 {
    let is_long = random.u8(..8) == 0;
    match call {
        _ if call.is_bounded() => {
            if random.u8(..3) > 0 {
                OVERLONG_STEPS
            } else {
                random.u32(2..40)
            }
        }
        Call::Paid | Call::Posted if is_long && random.bool() => random.u32(50..200),
        // Let some charges run long enough to need a renewal. A fault can then make the lease
        // expire while the store still shows the charge as in progress.
        Call::Charged if is_long && random.bool() => random.u32(50..300),
        Call::Paid | Call::Posted | Call::Charged => random.u32(1..8),
        // Keep these calls short. `Siblings` makes two nested calls, which together should take
        // about as long as one ordinary call. The other two hold two locks, so they should finish
        // quickly.
        Call::Siblings | Call::BothWaited | Call::BothTried => random.u32(2..20),
        _ if call.is_shared() => {
            if is_long {
                random.u32(300..600)
            } else {
                random.u32(10..60)
            }
        }
        _ if is_long_running || is_long => random.u32(300..1_000),
        _ => random.u32(2..40),
    }
}

async fn make(
    worker: &Worker,
    call: Call,
    [key, other]: [u32; 2],
    work: Work,
    mut random: Rng,
) -> Result<(), LockError> {
    match call {
        Call::Tried => tried(worker, key, work).await,
        Call::Waited => waited(worker, key, work).await,
        Call::Nested => nested(worker, key, work).await,
        Call::Siblings => siblings(worker, key, work).await,
        Call::Barred => barred(worker, key, work).await,
        Call::Finished => finish(worker, key, work).await,
        Call::Bounded => bounded(worker, key, work).await,
        Call::Unwatched => unwatched(worker, key, work).await,
        Call::BothWaited => both_waited(worker, key, other, work).await,
        Call::BothTried => both_tried(worker, key, other, work).await,
        Call::Guarded => guarded(worker, key, work, random.bool()).await,
        Call::Blocking => on_thread(worker, key, work).await,
        Call::ReadWaited => read_waited(worker, key, work).await,
        Call::ReadTried => read_tried(worker, key, work).await,
        Call::BothRead => both_read(worker, key, other, work).await,
        Call::WriteWaited => write_waited(worker, key, work).await,
        Call::WriteTried => write_tried(worker, key, work).await,
        Call::WriteNested => write_nested(worker, key, work).await,
        Call::PermitWaited => permit_waited(worker, key, work).await,
        Call::PermitTried => permit_tried(worker, key, work).await,
        Call::PermitNested => permit_nested(worker, key, work).await,
        Call::Paid => receive(worker, key, paying::pay(worker, key, work).await),
        Call::Posted => post(worker, key, work).await,
        Call::Charged => charge(worker, key, work, &mut random).await,
        Call::Suspended | Call::Resumed => unreachable!("these calls have their own tasks"),
    }
}

/// Calls [`finished`], and checks that the call succeeds whenever the function ran to completion,
/// even if the lock was lost along the way.
async fn finish(worker: &Worker, key: u32, work: Work) -> Result<(), LockError> {
    let ended = AtomicBool::new(false);
    let outcome = finished(worker, key, work, &ended).await;
    if let (Err(why), true) = (&outcome, ended.load(Ordering::Relaxed)) {
        worker.complain(&format!(
            "seen a body that was to finish come to its end, and its call fail: {why}"
        ));
    }
    outcome
}

fn outcome_of(error: &LockError) -> String {
    match error {
        LockError::Busy { .. } => "busy".to_owned(),
        LockError::Lost { reason, .. } => format!("lost {reason:?}"),
        LockError::InDoubt { .. } => "doubt".to_owned(),
        LockError::InvalidTicket { .. } => "spent".to_owned(),
        LockError::Store { .. } => "store".to_owned(),
        other => format!("error {other}"),
    }
}
