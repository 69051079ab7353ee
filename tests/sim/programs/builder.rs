//! Makes a call through `LockRequest`, with the options of a function's only attribute.

use super::program::Level;
use super::{Call, Error, Returned};
use crate::{IdempotentRequest, LockRequest, Mode, OnDrop, OnLost, Release};

pub(super) async fn call(call: Call, amount: usize) -> Returned {
    let level = call.level(0);
    let request = with_options(call.locks(0).lock_all(call.keys(0)), &level);
    let on_drop = if level.finishes_on_drop() {
        Some(OnDrop::Finish)
    } else {
        level.given("on_drop=cancel", OnDrop::Cancel)
    };

    let Some(keep) = level.keep() else {
        return match on_drop {
            Some(on_drop) => Box::pin(request.on_drop(on_drop).run(call.body())).await,
            None => Box::pin(request.run(call.body())).await,
        };
    };
    let mut request = request.idempotent(keep).name(call.function().row.name);
    if level.compares_amount() {
        request = request.fingerprint(&amount);
    }

    match on_drop {
        _ if level.keep_mark().is_some() => {
            let on_drop = on_drop.unwrap_or(OnDrop::Cancel);
            Box::pin(at_most_once(call, request, on_drop)).await
        }
        Some(on_drop) => Box::pin(request.on_drop(on_drop).run(call.body())).await,
        None => Box::pin(request.run(call.body())).await,
    }
}

async fn at_most_once(call: Call, request: IdempotentRequest, on_drop: OnDrop) -> Returned {
    let level = call.level(0);
    let mut request = request.at_most_once();
    if let Some(keep) = level.keep_mark() {
        request = request.keep_doubt(keep);
    }
    if level.has("definite") {
        request = request.definite(|error| matches!(error, Error::Declined));
    }
    if level.has("recover") {
        request = request.recover(level.settle, move || call.recover(0));
    }

    request.on_drop(on_drop).run(call.body()).await
}

fn with_options(request: LockRequest, level: &Level) -> LockRequest {
    let set = |request: LockRequest, argument: &String| match argument.as_str() {
        "ttl" => request.ttl(level.ttl),
        "wait" => request.wait(level.wait),
        "retry" => request.retry(level.retry),
        "backoff" => request.backoff(level.backoff),
        "min_hold" => request.min_hold(level.min_hold),
        "max_hold" => request.max_hold(level.max_hold),
        "watchdog" => request.watchdog(level.watchdog),
        "reentrant" => request.reentrant(level.reentrant),
        "permits" => request.permits(level.permits),
        "fencing_token" => request.fencing_token(true),
        "mode=read" => request.mode(Mode::Read),
        "on_lost=finish" => request.on_lost(OnLost::Finish),
        "release=background" => request.release(Release::Background),
        _ => request,
    };
    level.attribute.0.iter().fold(request, set)
}
