//! How long a call waits for admission.

use super::engine::Entered;
use super::front::wait_visibly;
use crate::LockError;
use crate::admission::{Lane, Permit};
use crate::clock::Time;
use crate::queue::LocalQueue;
use crate::request::Acquisition;
use crate::store::StoreError;

/// Without a permit, an attempt fails, and nothing is sent. The box keeps the futures small.
pub(super) type Admitted = Result<Permit, Box<StoreError>>;

/// Gets the permit for one attempt. `until` is the end of the call's `wait`, and `front` the queue at whose front it is.
pub(super) async fn admit(
    call: &mut Entered,
    acquisition: &Acquisition,
    until: Option<Time>,
    front: Option<&LocalQueue>,
) -> Result<Admitted, LockError> {
    match call.engine.admission().try_admit(&acquisition.request.keys, call.lane) {
        Some(permit) => Ok(Ok(permit)),
        None => Box::pin(wait_for_admission(call, acquisition, until, front)).await,
    }
}

async fn wait_for_admission(
    call: &mut Entered,
    acquisition: &Acquisition,
    until: Option<Time>,
    front: Option<&LocalQueue>,
) -> Result<Admitted, LockError> {
    let (engine, request, begin) = (call.engine.clone(), &acquisition.request, Time::now());
    let admission = engine.admission();
    // A burst must not fail calls for free locks, however short their `wait` is.
    let burst = begin.saturating_add(2 * engine.defaults.command_timeout);
    loop {
        if let Some(outage) = admission.outage(&request.keys, call.lane) {
            if until.is_none() && request.terms.retry == 0 {
                return Ok(Err(outage.error.into()));
            }
            call.begin_to_wait(request)?;
            call.lane = Lane::Backlog;
            front.inspect(|queue| queue.failed(&outage.error));
            // An attempt of `retry` takes as long as its request would, so the call outlasts the same outages.
            let until = until.unwrap_or(begin.saturating_add(outage.latency.min(request.terms.command_timeout)));
            if wait_visibly(&engine, front, until, outage.ended(&request.terms, call.lane)).await?.is_none() {
                return Ok(Err(admission.outage(&request.keys, call.lane).unwrap_or(outage).error.into()));
            }
        }
        call.begin_to_wait(request)?;
        let is_first = call.lane == Lane::New && request.context.attempts() == 0;
        let until = until.filter(|until| !is_first || *until > burst).unwrap_or(burst);
        match wait_visibly(&engine, front, until, admission.admit(&request.keys, call.lane)).await? {
            Some(Ok(permit)) => return Ok(Ok(permit)),
            Some(Err(_outage)) => {}
            None if call.lane == Lane::Backlog => {
                return Ok(Err(
                    StoreError::transient("the store was down, and earlier calls are still catching up").into()
                ));
            }
            None => {
                return Ok(Err(
                    StoreError::transient("the store is overloaded: earlier requests are still queued").into()
                ));
            }
        }
    }
}
