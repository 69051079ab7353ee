//! What one server is asked. Each answer is noted before it is returned, so that it also counts if
//! nobody waits for it any more.

use std::sync::Arc;

use futures_util::future::join_all;

use super::node::Node;
use super::placement::LockValue;
use super::request::{Request, locks_of, timeout_of};

use crate::FencingToken;
use crate::store::{Lock, Renewed, StoreError};
use crate::stores::Result;
use crate::stores::redis::operations::acquire::AcquireKind;
use crate::stores::redis::protocol::scripts::FREE;
use crate::stores::redis::topology::server::Servers;
use crate::stores::wait::waiters::Reply;

type Requests = Arc<[Request]>;

pub(super) async fn connect(node: Arc<Node>) -> Result<()> {
    let connected = node.server.connect().await;
    match &connected {
        Ok(()) => node.succeeded(),
        Err(error) => node.log_failure(error),
    }
    connected
}

/// Acquires all locks, or none. If values of earlier attempts may stand on the server, the script
/// replaces them.
pub(super) async fn acquire(node: Arc<Node>, requests: Requests, ready: bool) -> Result<Reply> {
    let index = node.index;
    let timeout = timeout_of(&requests);
    // Connecting may take as long as a command.
    if !ready && let Err(error) = node.server.pool.get(timeout).await {
        node.failed(&error);
        return Err(error);
    }
    if !begin_all(&requests, index, LockValue::begin_set) {
        return Err(StoreError::transient(
            "the attempt was over before there was a connection",
        ));
    }
    let earlier = || requests.iter().flat_map(|request| &request.earlier);
    let kind = if earlier().any(|value| value.may_exist(index)) {
        AcquireKind::Retry
    } else {
        AcquireKind::First
    };
    let probes: Vec<_> = earlier().map(|value| value.probe(index)).collect();
    let call = node.track(timeout);
    let locks = locks_of(&requests);
    let mut answer = node
        .server
        .acquire_unconfirmed(&locks, kind, &mut None)
        .await;
    // If the connection turns out to be closed, the request is sent once more.
    if answer.as_ref().is_err_and(StoreError::is_interrupted)
        && Box::pin(node.server.pool.get(timeout)).await.is_ok()
        && begin_all(&requests, index, LockValue::begin_resend)
    {
        answer = Box::pin(
            node.server
                .acquire_unconfirmed(&locks, AcquireKind::Retry, &mut None),
        )
        .await;
    }
    call.finish(&answer);
    for request in requests.iter() {
        record_set(&request.value, index, &answer);
    }
    if let Ok(Reply::Granted(_)) = answer {
        for probe in probes {
            probe.found_nothing();
        }
    }
    answer
}

/// Notes for all attempts that they are about to be sent. If one of them is over, none is sent:
/// nobody would find what it sets.
fn begin_all(requests: &[Request], index: usize, begin: fn(&LockValue, usize) -> bool) -> bool {
    for (done, request) in requests.iter().enumerate() {
        if !begin(&request.value, index) {
            for request in requests.iter().take(done) {
                request.value.mark_absent(index);
            }
            return false;
        }
    }
    true
}

fn record_set(value: &LockValue, index: usize, answer: &Result<Reply>) {
    match answer {
        Ok(Reply::Granted(_)) => value.was_set(index),
        Err(error) if error.is_unanswered() => {}
        _ => value.mark_absent(index),
    }
}

/// Sets those of the locks that certainly don't stand on the server. Each is set if the server has
/// no other holder.
pub(super) async fn set_missing(node: Arc<Node>, requests: Requests) {
    let set_one = async |request: &Request| {
        if !request.value.lacks(node.index) || !request.value.begin_set(node.index) {
            return;
        }
        let call = node.track(request.timeout);
        let lock = Lock {
            fenced: false,
            ..request.lock()
        };
        let answer = node
            .server
            .acquire_unconfirmed(&[lock], AcquireKind::First, &mut None)
            .await;
        call.finish(&answer);
        record_set(&request.value, node.index, &answer);
    };
    join_all(requests.iter().map(set_one)).await;
}

/// Issues a fencing token if the server has one of the values of a lock.
pub(super) async fn mint(node: Arc<Node>, requests: Requests) -> Result<Option<FencingToken>> {
    let call = node.track(timeout_of(&requests));
    for request in requests.iter() {
        let answer = node.server.mint(&request.lock()).await;
        call.finish(&answer);
        if !matches!(answer, Ok(None)) {
            return answer;
        }
    }
    Ok(None)
}

/// Raises the last fencing tokens of all locks. Says whether the server accepts the token.
pub(super) async fn raise(
    node: Arc<Node>,
    requests: Requests,
    token: FencingToken,
) -> Result<bool> {
    let call = node.track(timeout_of(&requests));
    let answer = node.server.raise(&locks_of(&requests), token).await;
    call.finish(&answer);
    answer
}

/// Frees those values that may stand on the server. Says for each request whether its value was
/// held there.
pub(super) async fn release(node: Arc<Node>, requests: Requests) -> Vec<Result<bool>> {
    let call = node.track(timeout_of(&requests));
    let probes: Vec<_> = requests
        .iter()
        .map(|Request { value, .. }| value.may_exist(node.index).then(|| value.probe(node.index)))
        .collect();
    let existing: Vec<_> = requests
        .iter()
        .zip(&probes)
        .filter(|(_, probe)| probe.is_some())
        .map(|(one, _)| one.lock())
        .collect();
    let mut answers = node.server.run_all(&FREE, &existing).await.into_iter();
    let answers = requests.iter().zip(probes).map(|(request, probe)| {
        let Some((probe, answer)) = probe.and_then(|probe| Some((probe, answers.next()?))) else {
            return Ok(false);
        };
        call.finish(&answer);
        match &answer {
            Ok(1) => request.value.mark_absent(node.index),
            Ok(_) => probe.found_nothing(),
            Err(_) => {}
        }
        answer.map(|freed| freed == 1)
    });
    answers.collect()
}

/// Starts the leases of all values again. Says for each request whether the server still has its
/// value.
pub(super) async fn renew(node: Arc<Node>, requests: Requests) -> Vec<Result<bool>> {
    let call = node.track(timeout_of(&requests));
    let probes: Vec<_> = requests
        .iter()
        .map(|request| request.value.probe(node.index))
        .collect();
    let answers = node.server.renew_all(&locks_of(&requests)).await;
    let mut held = Vec::with_capacity(answers.len());
    for ((answer, probe), request) in answers.into_iter().zip(probes).zip(&*requests) {
        if answer.as_ref().is_err_and(StoreError::is_revoked) {
            // The value is still there, and has to be released.
            call.finish(&Ok(()));
            request.value.revoke();
            held.push(Ok(false));
            continue;
        }
        call.finish(&answer);
        if let Ok(Renewed::Lost) = answer {
            probe.found_nothing();
        }
        held.push(answer.map(|renewed| renewed == Renewed::Extended));
    }
    held
}
