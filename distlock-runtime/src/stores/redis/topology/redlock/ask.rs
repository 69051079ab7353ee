//! What one server is asked. Each answer is noted before it is returned, so that it also counts if
//! nobody waits for it any more.

use std::sync::Arc;

use futures_util::future::join_all;

use super::node::Node;
use super::placement::Attempt;
use super::request::{Request, locks_of, timeout_of};
use super::round::Ready;
use crate::FencingToken;
use crate::store::{Lock, Renewed, StoreError};
use crate::stores::Result;
use crate::stores::redis::operations::acquire::Ask;
use crate::stores::redis::protocol::scripts::FREE;
use crate::stores::redis::topology::server::Servers;
use crate::stores::wait::waiters::Reply;

type Requests = Arc<[Request]>;

pub(super) async fn connect(node: Arc<Node>) -> Result<()> {
    let connected = node.server.connect().await;
    match &connected {
        Ok(()) => node.works(),
        Err(error) => node.has_no_vote(error),
    }
    connected
}

/// Acquires all locks, or none. If values of earlier attempts may stand on the server, the script
/// replaces them.
pub(super) async fn acquire(node: Arc<Node>, requests: Requests, ready: Ready) -> Result<Reply> {
    let place = node.place;
    let timeout = timeout_of(&requests);
    // Connecting may take as long as a command.
    if !ready && let Err(error) = node.server.pool.get(timeout).await {
        node.fails(&error);
        return Err(error);
    }
    if !all_go(&requests, place, Attempt::asks) {
        return Err(StoreError::transient(
            "the attempt was over before there was a connection",
        ));
    }
    let earlier = || requests.iter().flat_map(|request| &request.earlier);
    let kind = if earlier().any(|attempt| attempt.may_stand(place)) {
        Ask::Again
    } else {
        Ask::First
    };
    let probes: Vec<_> = earlier().map(|attempt| attempt.probe(place)).collect();
    let question = node.ask(timeout);
    let locks = locks_of(&requests);
    let mut answer = node.server.ask(&locks, kind, &mut None).await;
    // If the connection turns out to be closed, the request is sent once more.
    if answer.as_ref().is_err_and(StoreError::is_interrupted)
        && Box::pin(node.server.pool.get(timeout)).await.is_ok()
        && all_go(&requests, place, Attempt::asks_again)
    {
        answer = Box::pin(node.server.ask(&locks, Ask::Again, &mut None)).await;
    }
    question.answered(&answer);
    for request in requests.iter() {
        was_asked(&request.attempt, place, &answer);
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
fn all_go(requests: &[Request], place: usize, goes: fn(&Attempt, usize) -> bool) -> bool {
    for (done, request) in requests.iter().enumerate() {
        if !goes(&request.attempt, place) {
            for request in requests.iter().take(done) {
                request.attempt.free(place);
            }
            return false;
        }
    }
    true
}

fn was_asked(attempt: &Attempt, place: usize, answer: &Result<Reply>) {
    match answer {
        Ok(Reply::Granted(_)) => attempt.was_set(place),
        Err(error) if error.is_unanswered() => {}
        _ => attempt.free(place),
    }
}

/// Sets those of the locks that certainly don't stand on the server. Each is set if the server has
/// no other holder.
pub(super) async fn set_missing(node: Arc<Node>, requests: Requests) {
    let set_one = async |request: &Request| {
        if !request.attempt.lacks(node.place) || !request.attempt.asks(node.place) {
            return;
        }
        let question = node.ask(request.timeout);
        let lock = Lock {
            fenced: false,
            ..request.lock()
        };
        let answer = node.server.ask(&[lock], Ask::First, &mut None).await;
        question.answered(&answer);
        was_asked(&request.attempt, node.place, &answer);
    };
    join_all(requests.iter().map(set_one)).await;
}

/// Issues a fencing token if the server has one of the values of a lock.
pub(super) async fn mint(node: Arc<Node>, requests: Requests) -> Result<Option<FencingToken>> {
    let question = node.ask(timeout_of(&requests));
    for request in requests.iter() {
        let answer = node.server.mint(&request.lock()).await;
        question.answered(&answer);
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
    let question = node.ask(timeout_of(&requests));
    let answer = node.server.raise(&locks_of(&requests), token).await;
    question.answered(&answer);
    answer
}

/// Frees those values that may stand on the server. Says for each request whether its value was
/// held there.
pub(super) async fn release(node: Arc<Node>, requests: Requests) -> Vec<Result<bool>> {
    let question = node.ask(timeout_of(&requests));
    let probes: Vec<_> = requests
        .iter()
        .map(|Request { attempt, .. }| {
            attempt
                .may_stand(node.place)
                .then(|| attempt.probe(node.place))
        })
        .collect();
    let standing: Vec<_> = requests
        .iter()
        .zip(&probes)
        .filter(|(_, probe)| probe.is_some())
        .map(|(one, _)| one.lock())
        .collect();
    let mut answers = node.server.run_all(&FREE, &standing).await.into_iter();
    let answers = requests.iter().zip(probes).map(|(request, probe)| {
        let Some((probe, answer)) = probe.and_then(|probe| Some((probe, answers.next()?))) else {
            return Ok(false);
        };
        question.answered(&answer);
        match &answer {
            Ok(1) => request.attempt.free(node.place),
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
    let question = node.ask(timeout_of(&requests));
    let probes: Vec<_> = requests
        .iter()
        .map(|request| request.attempt.probe(node.place))
        .collect();
    let answers = node.server.renew_all(&locks_of(&requests)).await;
    let mut held = Vec::with_capacity(answers.len());
    for ((answer, probe), request) in answers.into_iter().zip(probes).zip(&*requests) {
        if answer.as_ref().is_err_and(StoreError::is_revoked) {
            // The value is still there, and has to be released.
            question.answered(&Ok(()));
            request.attempt.was_revoked();
            held.push(Ok(false));
            continue;
        }
        question.answered(&answer);
        if let Ok(Renewed::Lost) = answer {
            probe.found_nothing();
        }
        held.push(answer.map(|renewed| renewed == Renewed::Extended));
    }
    held
}
