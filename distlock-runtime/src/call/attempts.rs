//! Attempts that take no place in the store's queue.

use std::time::Duration;

use super::admit::admit;
use super::claim::{Claim, NoLock, Refused};
use super::engine::Entered;
use super::front::last_heard;
use super::guard::LockGuard;
use crate::LockError;
use crate::admission::Lane;
use crate::clock::Time;
use crate::lease::Lease;
use crate::queue::{LONGEST_SILENCE, LocalQueue};
use crate::request::Acquisition;

/// A wait isn't shorter than this once the store is asked, so that a free lock is found in any case.
pub(super) const SHORTEST_WAIT: Duration = Duration::from_millis(100);

/// How long a request may take, with the time that it takes to connect. Others of this process don't wait for longer.
const LONGEST_REQUEST: Duration = Duration::from_secs(5);

/// The longest pause between two attempts of a call with `wait`.
const LONGEST_PAUSE: Duration = Duration::from_millis(300);

/// The pause after a failed request, where the caller goes on at once.
pub(super) const AGAIN: Duration = Duration::from_millis(50);

/// Asks until the locks are granted, the attempts are used up, or an answer says that asking is of no use.
pub(super) async fn acquire_with_retries(mut call: Entered, acquisition: &Acquisition) -> Result<LockGuard, NoLock> {
    let request = &acquisition.request;
    let started = Time::now();
    let mut claim = Claim::new(call.engine.clone(), acquisition.clone());
    let (mut pauses, mut asked) = (None, started);
    loop {
        let admitted = admit(&mut call, acquisition, None, None).await?;
        let refused = match claim.ask(admitted, request.next_try()).await {
            Ok(lease) => return Ok(LockGuard::new(call, lease)),
            Err(refused) => refused,
        };
        if request.context.attempts() > request.terms.retry || refused.is_permanent() {
            return Err(refused.give_up(acquisition, started));
        }
        refused.report(acquisition, false);
        let pause = pauses.get_or_insert_with(|| request.terms.backoff.pauses()).next(refused.remaining());
        call.engine.pause(pause + spread(&refused, asked)).await?;
        asked = Time::now();
    }
}

/// Asks for locks that are probably free, as a call without `wait` does. That costs the store much less than its queue.
///
/// It overtakes nobody, because a lock goes to those who wait when it's released. Only after its holder has crashed can this be faster than the
/// first of them.
///
/// A refusal that is returned means that the call has to wait.
pub(super) async fn try_first(
    call: &mut Entered,
    acquisition: &Acquisition,
    front: Option<&LocalQueue>,
    (started, until): (Time, Time),
) -> Result<Result<Lease, Refused>, NoLock> {
    let timeout = acquisition.request.terms.command_timeout.min(until.saturating_since(started).max(SHORTEST_WAIT) / 2);
    let admitted = admit(call, acquisition, Some(until), front).await?;
    front.inspect(|queue| queue.expect_within(LONGEST_REQUEST));
    let (was_sent, mut claim) = (admitted.is_ok(), Claim::new(call.engine.clone(), acquisition.clone()));
    match claim.ask_within(admitted, timeout, Some(Duration::ZERO)).await {
        Err(refused) if refused.is_permanent() || !was_sent => Err(refused.give_up(acquisition, started)),
        Err(failure @ Refused::Failed(_)) => {
            Box::pin(repeat_until_answered(call, acquisition, front, (started, until), claim, failure)).await
        }
        // The store says the same again when the call waits there. Then it is reported.
        answer => Ok(answer),
    }
}

/// Repeats a failed attempt with the same token. With a new one, the call might wait for the lock that its own late request has set.
async fn repeat_until_answered(
    call: &mut Entered,
    acquisition: &Acquisition,
    front: Option<&LocalQueue>,
    (started, until): (Time, Time),
    mut claim: Claim,
    mut failure: Refused,
) -> Result<Result<Lease, Refused>, NoLock> {
    // The timeout may have been this process's own stall, so there is one more attempt in any case.
    let (until, mut pause) = (until.max(Time::now().saturating_add(SHORTEST_WAIT)), Duration::ZERO);
    while !failure.is_permanent() && Time::now() < until {
        call.begin_to_wait(&acquisition.request)?;
        front.inspect(|queue| failure.tell(queue));
        failure.report(acquisition, false);
        call.engine.pause(pause.mul_f64(0.5 + fastrand::f64() / 2.0).min(until.saturating_since(Time::now()))).await?;
        pause = (2 * pause).clamp(AGAIN, LONGEST_PAUSE);
        match attempt(call, acquisition, &mut claim, front, until, Some(Duration::ZERO)).await? {
            Some(Err(refused @ (Refused::Failed(_) | Refused::Done(_)))) => failure = refused,
            Some(answer) => return Ok(answer),
            None => return Err(failure.into_no_lock(&acquisition.request, started)),
        }
    }
    Err(failure.give_up(acquisition, started))
}

/// Asks a store without a queue again and again.
pub(super) async fn poll(
    call: &mut Entered,
    acquisition: &Acquisition,
    queue: &LocalQueue,
    (started, until): (Time, Time),
) -> Result<Lease, NoLock> {
    let request = &acquisition.request;
    let mut pauses = request.terms.backoff.pauses();
    if queue.was_ours() || request.context.attempts() > 0 {
        // Callers of other processes get a chance to ask.
        call.engine.pause(pauses.jitter()).await?;
    }
    // The call may have asked before, and what that has left is released meanwhile.
    let mut claim = Claim::new(call.engine.clone(), Acquisition::new(request.clone()));
    loop {
        let asked = Time::now();
        call.lane = Lane::Waiter;
        let refused = match attempt(call, acquisition, &mut claim, Some(queue), until, None).await? {
            Some(Ok(lease)) => return Ok(lease),
            Some(Err(refused)) => refused,
            // That there was no time for an answer says nothing about the store. What was heard before does.
            None => last_heard(&call.engine, queue),
        };
        let now = Time::now();
        refused.tell(queue);
        if now >= until || refused.is_permanent() {
            return Err(refused.give_up(acquisition, started));
        }
        refused.report(acquisition, false);
        let pause = pauses.next(refused.remaining()).min(LONGEST_PAUSE + pauses.jitter()) + spread(&refused, asked);
        queue.expect_within(pause + LONGEST_SILENCE);
        call.engine.pause(pause.min(until.saturating_since(now))).await?;
    }
}

/// Makes one attempt. Returns `None` if the time is over before its answer.
pub(super) async fn attempt(
    call: &mut Entered,
    acquisition: &Acquisition,
    claim: &mut Claim,
    front: Option<&LocalQueue>,
    until: Time,
    next_try: Option<Duration>,
) -> Result<Option<Result<Lease, Refused>>, LockError> {
    let admitted = admit(call, acquisition, Some(until), front).await?;
    if admitted.is_err() && call.engine.admission().outage(&acquisition.request.keys, call.lane).is_none() {
        return Ok(None);
    }
    front.inspect(|queue| queue.expect_within(LONGEST_REQUEST));
    call.engine.until_or_closed(until, Box::pin(claim.ask(admitted, next_try))).await
}

/// A random part of the time that a refusal took. Callers that split the votes of several servers would otherwise do so again, and the
/// farther the servers are, the more often.
fn spread(refused: &Refused, asked: Time) -> Duration {
    match refused {
        Refused::Held(_) => Time::now().saturating_since(asked).min(LONGEST_PAUSE).mul_f64(fastrand::f64()),
        Refused::Late | Refused::Done(_) | Refused::Failed(_) => Duration::ZERO,
    }
}
