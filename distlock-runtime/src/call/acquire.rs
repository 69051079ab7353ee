use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;

use super::claim::{Claim, NoLock};
use super::engine::{Engine, Entered};
use super::guard::LockGuard;
use super::nested::NestedCall;
use super::{wait, wait_all};
use crate::clock::Time;
use crate::events::Search;
use crate::request::{Acquisition, Request};
use crate::store::StoreError;
use crate::{LockError, events};

/// After what time a waiting call looks for a saved result. A call that gets its lock at once has it by then.
const FIRST_LOOK: Duration = Duration::from_millis(100);

/// How often it looks after that, if nobody tells it of a result.
const BETWEEN_LOOKS: Duration = Duration::from_secs(1);

/// Gets the locks that a function asks for.
///
/// # Cancel safety
///
/// If the future is dropped, the watchdog releases what a request has left in the store.
pub(super) async fn acquire(engine: Arc<Engine>, acquisition: Acquisition) -> Result<LockGuard, NoLock> {
    let came_in_time = engine.ensure_open().is_ok();
    let search = Search::begin(acquisition.reporter());
    // Box the rare paths to keep the future small.
    let nested = NestedCall::of(&engine, &acquisition.request).map(|call| Box::pin(reenter(engine.clone(), call)));
    let found = match nested {
        Some(nested) => nested.await,
        None => find(engine, &acquisition).await,
    };
    end(search, &found);
    if let (Err(NoLock::Failed(error @ LockError::ShuttingDown)), false) = (&found, came_in_time) {
        events::not_run(acquisition.request.context.function, error);
    }
    found
}

/// The same for a guard. It could outlive the lock of the calling function, and so it never uses that.
pub(crate) async fn acquire_guard(engine: Arc<Engine>, acquisition: Acquisition) -> Result<LockGuard, LockError> {
    let search = Search::begin(acquisition.reporter());
    let found = match NestedCall::of(&engine, &acquisition.request) {
        Some(nested) => Err(nested.refusal_of_guard().into()),
        None => find(engine, &acquisition).await,
    };
    end(search, &found);
    found.map_err(|why| match why {
        NoLock::Failed(error) => error,
        // A guard can't be answered by a result, so it never asks for one.
        NoLock::Done(_) => LockError::Store {
            operation: "acquire a lock".to_owned(),
            attempts: 1,
            source: StoreError::permanent("the store returned a saved result, for which nobody has asked"),
        },
    })
}

fn end(search: Search<'_>, found: &Result<LockGuard, NoLock>) {
    match found {
        Ok(guard) => search.found(guard.lease().is_nested()),
        Err(NoLock::Done(_)) => search.found_result(),
        Err(NoLock::Failed(error)) => search.gave_up(error),
    }
}

/// Uses the locks that the calling task holds, and acquires the others.
async fn reenter(engine: Arc<Engine>, mut call: NestedCall<'_>) -> Result<LockGuard, NoLock> {
    call.exclude_siblings(&engine).await?;
    let added = match call.missing() {
        Some(missing) => Some(find(engine.clone(), &missing).await?),
        None => None,
    };
    call.enter(engine, added).await
}

async fn find(engine: Arc<Engine>, acquisition: &Acquisition) -> Result<LockGuard, NoLock> {
    let call = engine.enter()?;
    let request = &acquisition.request;
    if let Some(key) = request.result_key() {
        if let Some(result) = call.engine.watchdog.unsaved_result(key) {
            return Err(NoLock::Done(result));
        }
        if request.keys.len() > 1 {
            Box::pin(look_for_result(&call.engine, request)).await?;
        }
    }
    let found = match request.terms.wait {
        None => acquire_with_retries(call, acquisition).await,
        Some(wait) if request.keys.len() == 1 && request.result_key().is_none() => {
            wait::wait_for_one(call, acquisition, wait).await
        }
        Some(wait) => Box::pin(wait_for_lock(call, acquisition, wait)).await,
    };
    Ok(found?.reported()?)
}

/// Waits for the locks of a call that has several keys or is idempotent. Meanwhile, an idempotent call looks for a saved result: it may be
/// waiting for other work of its process, or for the other ones of its keys.
async fn wait_for_lock(call: Entered, acquisition: &Acquisition, wait: Duration) -> Result<LockGuard, NoLock> {
    let (engine, request) = (call.engine.clone(), &acquisition.request);
    let waiting = pin!(async {
        if request.keys.len() == 1 {
            wait::wait_for_one(call, acquisition, wait).await
        } else {
            wait_all::wait_for_all(call, acquisition, wait).await
        }
    });
    if request.result_key().is_none() {
        return waiting.await;
    }
    let looking = pin!(async {
        engine.pause(FIRST_LOOK).await?;
        loop {
            look_for_result(&engine, request).await?;
            engine.pause(BETWEEN_LOOKS).await?;
        }
    });
    // Both go on at the same time. If the store is slow to answer one of them, the other doesn't wait for that.
    select(waiting, looking).await.factor_first().0
}

/// Looks once for the saved result of a call.
async fn look_for_result(engine: &Engine, request: &Request) -> Result<(), NoLock> {
    let Some(key) = request.result_key() else { return Ok(()) };
    let timeout = request.terms.command_timeout;
    let until = Time::now().saturating_add(request.terms.wait.map_or(timeout, |wait| wait.min(timeout)));
    match engine.until_or_closed(until, engine.store.result(request.lock(key, "", timeout))).await? {
        Some(Ok(Some(result))) => Err(NoLock::Done(result.into())),
        // If there was no answer, the call learns of the result when it asks for the lock.
        _ => Ok(()),
    }
}

/// Asks until the locks are granted, the attempts are used up, or an answer says that asking is of no use.
async fn acquire_with_retries(call: Entered, acquisition: &Acquisition) -> Result<LockGuard, NoLock> {
    let request = &acquisition.request;
    let started = Time::now();
    let mut claim = Claim::new(call.engine.clone(), acquisition.clone());
    let (mut pauses, mut asked) = (None, started);
    loop {
        let refused = match claim.ask(request.next_try()).await {
            Ok(lease) => return Ok(LockGuard::new(call, lease)),
            Err(refused) => refused,
        };
        let last = request.context.attempts() > request.terms.retry || refused.is_permanent();
        refused.report(acquisition, last);
        if last {
            return Err(refused.into_no_lock(request, started));
        }
        let pause = pauses.get_or_insert_with(|| request.terms.backoff.pauses()).next(refused.remaining());
        call.engine.pause(pause + wait::spread(&refused, asked)).await?;
        asked = Time::now();
    }
}
