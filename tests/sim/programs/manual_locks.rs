//! The steps that use guards and tickets.

use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::sleep;

use super::Scope;
use super::judge::{Judge, Kind};
use super::program::{Guard, GuardEnd};
use super::world::{Activity, judge};
use crate::store::LockMode;
use crate::{Lease, LockError, Mode};

pub(super) async fn guard(scope: &Scope, step: &Guard) {
    let key = step.key.fill(scope.arguments);
    let user = judge(|it| it.manual_use_began(scope, &key, step.mode, step.wait));
    let _activity = Activity::begin(Kind::Manual(user));

    let request = scope.node.locks().lock(&key).wait(step.wait);
    let request = match step.mode {
        LockMode::Exclusive => request.fencing_token(true),
        LockMode::Read => request.mode(Mode::Read),
        LockMode::Permits(permits) => request.permits(permits),
    };
    let guard = match request.acquire().await {
        Ok(guard) => guard,
        Err(error) => return judge(|it| it.guard_refused(user, &error)),
    };

    judge(|it| it.guard_acquired(user, guard.lease(), step.mode));
    sleep(step.work).await;

    match step.end {
        GuardEnd::Drop => drop(guard),
        GuardEnd::Release => drop(finish(step, guard.release()).await),
        GuardEnd::Suspend(time) => {
            let began = judge(|it| it.may_be_abandoned_for(user, time));
            if let Some(Ok(ticket)) = finish(step, guard.suspend(time)).await {
                judge(|it| it.suspended(user, &key, ticket.to_string(), began, time));
            }
        }
    }
}

/// Awaits the end of a guard, unless the step interrupts it.
async fn finish<F: Future>(step: &Guard, end: F) -> Option<F::Output> {
    if step.is_interrupted {
        end.now_or_never()
    } else {
        Some(end.await)
    }
}

pub(super) async fn resume(scope: &Scope, work: Duration) {
    let Some((key, ticket)) = judge(Judge::take_up_ticket) else {
        return;
    };

    let user = judge(|it| it.manual_use_began(scope, &key, LockMode::Exclusive, Duration::ZERO));
    let _activity = Activity::begin(Kind::Manual(user));
    let body = async {
        judge(|it| it.resumed(user, &Lease::current().unwrap(), &ticket));
        sleep(work).await;
        Ok::<_, LockError>(())
    };
    let request = scope.node.locks().lock(&key).fencing_token(true);
    drop(request.resume(&ticket).run(body).await);
}

pub(super) async fn extend(scope: &Scope, time: Duration) {
    let Some((key, ticket)) = judge(|it| it.latest_ticket()) else {
        return;
    };

    let user = judge(|it| it.manual_use_began(scope, &key, LockMode::Exclusive, Duration::ZERO));
    let _activity = Activity::begin(Kind::Manual(user));
    let began = judge(|it| it.extension_began(user, &ticket, time));
    let extended = scope.node.locks().extend(&key, &ticket, time).await;
    if extended.is_ok() {
        judge(|it| it.extended(&ticket, began, time));
    }
}
