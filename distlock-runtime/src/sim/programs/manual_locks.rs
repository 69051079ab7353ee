//! The steps that use guards and tickets.

use std::time::Duration;

use tokio::time::sleep;

use super::Scope;
use super::judge::Judge;
use super::program::{Guard, GuardEnd};
use super::world::{Activity, judge};
use crate::store::LockMode;
use crate::{Lease, LockError, Mode};

pub(super) async fn guard(scope: &Scope, step: &Guard) {
    let key = step.key.fill(scope.arguments);
    let _activity = Activity::on_key(&key);

    let request = scope.node.locks.lock(&key).wait(step.wait);
    let request = match step.mode {
        LockMode::Exclusive => request.fencing_token(true),
        LockMode::Read => request.mode(Mode::Read),
        LockMode::Permits(permits) => request.permits(permits),
    };
    let Ok(guard) = request.acquire().await else {
        return;
    };

    judge(|it| it.guard_acquired(guard.lease(), step.mode));
    sleep(step.work).await;

    match step.end {
        GuardEnd::Drop => drop(guard),
        GuardEnd::Release => drop(guard.release().await),
        GuardEnd::Suspend(time) => {
            let began = judge(|it| it.may_stay_locked(&key, time));
            if let Ok(ticket) = guard.suspend(time).await {
                judge(|it| it.suspended(&key, ticket.to_string(), began, time));
            }
        }
    }
}

pub(super) async fn resume(scope: &Scope, work: Duration) {
    let Some((key, ticket)) = judge(Judge::take_up_ticket) else {
        return;
    };

    let _activity = Activity::on_key(&key);
    let body = async {
        judge(|it| it.resumed(&Lease::current().unwrap(), &ticket));
        sleep(work).await;
        Ok::<_, LockError>(())
    };
    let request = scope.node.locks.lock(&key).fencing_token(true);
    drop(request.resume(&ticket).run(body).await);
}

pub(super) async fn extend(scope: &Scope, time: Duration) {
    let Some((key, ticket)) = judge(|it| it.latest_ticket()) else {
        return;
    };

    let began = judge(|it| it.may_stay_locked(&key, time));
    if scope.node.locks.extend(&key, &ticket, time).await.is_ok() {
        judge(|it| it.extended(&ticket, began, time));
    }
}
