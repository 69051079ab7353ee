//! The steps that an operator takes.

use super::judge::Kind;
use super::program::Command;
use super::world::{Activity, judge};
use super::{Error, Scope, Value};
use crate::{LockError, LockManager, Recovery};

pub(super) async fn run(scope: &Scope, command: Command, key: &str) {
    let locks = scope.node.locks();
    let user = judge(|it| it.command_began(scope, command, key));
    let _activity = Activity::begin(Kind::Manual(user));

    let outcome = match command {
        Command::Revoke => locks.revoke(key).await.map(|holders| !holders.is_empty()),
        Command::Forget => locks.forget(key).await,
        Command::Resolve => locks.resolve(key, &Value::Operator).await,
        Command::ForgetDoubt | Command::Recover | Command::RecoverBlindly => {
            decide_doubt(locks, command, key).await
        }
    };
    judge(|it| it.command_ended(user, &outcome));
}

/// Runs a command that needs a `Doubt`, and returns whether it has changed anything.
async fn decide_doubt(locks: &LockManager, command: Command, key: &str) -> Result<bool, LockError> {
    let Ok(Some(doubt)) = locks.doubt(key).await else {
        return Ok(false);
    };
    if command == Command::ForgetDoubt {
        return locks.forget_doubt(&doubt).await;
    }

    let lookup = async {
        let is_blind = command == Command::RecoverBlindly;
        let lookup = judge(|it| it.begin_operator_lookup(key, is_blind));
        let is_found = judge(|it| it.end_lookup(&lookup));
        Ok(is_found.then_some(Value::Operator))
    };
    match locks.recover(&doubt, lookup).await {
        Ok(recovery) => Ok(matches!(recovery, Recovery::Found(_) | Recovery::NotDone)),
        Err(Error::Lock(error)) => Err(error),
        Err(Error::Failed | Error::Declined) => unreachable!("the lookup never fails"),
    }
}
