//! The requests that acquire locks, and what a server answers.

use std::slice::from_ref;
use std::time::Duration;

use redis::Value;

use super::eval::too_few;
use crate::FencingToken;
use crate::clock::Time;
use crate::store::{Boxed, Grant, Lock, Refusal, StoreError, WILL_QUEUE};
use crate::stores::Result;
use crate::stores::redis::protocol::address::elements;
use crate::stores::redis::protocol::command::Command;
use crate::stores::redis::protocol::errors::is_wrong_type;
use crate::stores::redis::protocol::scripts::{
    ACQUIRE, ACQUIRE_ALL, SHARE, WAIT, acquire_all, millis,
};
use crate::stores::redis::protocol::value::{Name, is_value_of, owner};
use crate::stores::redis::transport::connection::{Connection, since, timeout_of};
use crate::stores::wait::waiters::Reply;

/// How to ask for locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AcquireKind {
    /// No earlier request with these tokens is in doubt.
    First,
    /// An earlier request may have set the locks.
    Retry,
    /// With a place in the lock's queue.
    Wait,
}

impl Connection {
    /// Acquires all locks, or none.
    pub(crate) async fn acquire(&self, locks: &[Lock<'_>], kind: AcquireKind) -> Result<Reply> {
        let may_set = kind == AcquireKind::First
            || kind == AcquireKind::Retry && !self.link.capabilities.has_scripts;
        match locks {
            [lock] if may_set && !lock.fenced && !lock.idempotent && !lock.mode.is_shared() => {
                self.set(lock).await
            }
            [lock] => Box::pin(self.acquire_by_script(lock, kind)).await,
            _ => Box::pin(self.acquire_all(locks)).await,
        }
    }

    /// Acquires a lock by a plain `SET`, which costs as much as in hand-written code.
    async fn set(&self, lock: &Lock<'_>) -> Result<Reply> {
        let name = self.identity().name_of(lock);
        let set = Command::new("SET")
            .name(&name, "")
            .value(lock)
            .arg("NX")
            .arg("PX")
            .number(millis(lock.ttl));
        match self.send(&set, lock.timeout).await {
            Ok(Value::Okay) => Ok(Reply::Granted(Grant::default())),
            Ok(Value::Nil) if lock.next_try == WILL_QUEUE => Ok(Reply::Refused {
                refusal: Refusal::by("another caller", Duration::ZERO),
                ahead: None,
            }),
            // The future is in a box, so that only a refused request has to make room for it.
            Ok(Value::Nil) => Box::pin(self.query_holder(&name, lock)).await,
            Ok(other) => Err(self.unexpected(&other)),
            Err(error) => Err(self.explain(error)),
        }
    }

    /// Asks who holds a lock that was refused. The holder may change between the two requests. Then
    /// the answer is old, which does no harm: it is for people, and for the pause before the next
    /// try.
    async fn query_holder(&self, name: &Name<'_>, lock: &Lock<'_>) -> Result<Reply> {
        let begin = Time::now();
        // The value of another program may be megabytes long.
        let holder = Command::new("GETRANGE")
            .name(name, "")
            .number(0)
            .number(399);
        let commands = [holder, Command::new("PTTL").name(name, "")];
        // The SET was refused, so a failure of these commands leaves nothing to undo.
        let explain = |error| self.explain(error).nothing_done();
        let replies = self
            .send_all(&commands, lock.timeout)
            .await
            .map_err(explain)?;
        if let Some(Err(error)) = replies.first()
            && is_wrong_type(error)
        {
            // Others may share the lock, and all their leases may have ended.
            return self
                .acquire_by_script(&since(begin, lock), AcquireKind::Retry)
                .await;
        }
        let replies: Result<Vec<_>, _> = replies.into_iter().collect();
        match replies.map_err(explain)?.as_slice() {
            [found, remaining] => {
                let found = self.text(found)?;
                if is_value_of(lock, &found) {
                    // An earlier request has set it. Its lease has to start again.
                    let lock = since(begin, lock);
                    if self.link.capabilities.has_scripts {
                        return self.acquire_by_script(&lock, AcquireKind::Retry).await;
                    }
                    let mut renewed = self.renew_without_scripts(&[lock], Time::now()).await;
                    if renewed.pop().unwrap_or_else(too_few)? == 1 {
                        return Ok(Reply::Granted(Grant::default()));
                    }
                }
                self.refused(&found, remaining, 0, false)
            }
            other => Err(self.unexpected(&Value::Array(other.to_vec()))),
        }
    }

    async fn acquire_by_script(&self, lock: &Lock<'_>, kind: AcquireKind) -> Result<Reply> {
        let script = match kind {
            AcquireKind::Wait => &WAIT,
            _ if lock.mode.is_shared() => &SHARE,
            _ => &ACQUIRE,
        };
        let reply = self.eval(script, lock).await?;
        self.parse_reply(&reply, from_ref(lock), kind).await
    }

    async fn acquire_all(&self, locks: &[Lock<'_>]) -> Result<Reply> {
        let Some(first) = locks.first() else {
            return Ok(Reply::Granted(Grant::default()));
        };
        let has_result = locks.iter().any(|lock| lock.idempotent);
        let command = |eval| {
            let command = acquire_all(eval, first, locks, self.identity());
            if has_result {
                command
            } else {
                self.batchable(command, &ACQUIRE_ALL, first, false)
            }
        };
        let reply = self.call(&ACQUIRE_ALL, command, timeout_of(locks)).await?;
        self.parse_reply(&reply, locks, AcquireKind::Retry).await
    }

    /// Reads what a script answers that acquires locks.
    async fn parse_reply(
        &self,
        reply: &Value,
        locks: &[Lock<'_>],
        kind: AcquireKind,
    ) -> Result<Reply> {
        match elements(reply) {
            [] if *reply == Value::Int(1) => Ok(Reply::Granted(Grant::default())),
            [Value::Int(1), token, Value::Int(others)] => {
                let fencing_token = if locks.first().is_some_and(|lock| lock.fenced) {
                    let parsed = self.text(token)?.parse().ok().and_then(FencingToken::new);
                    Some(parsed.ok_or_else(|| self.unexpected(token))?)
                } else {
                    None
                };
                Ok(Reply::Granted(Grant {
                    fencing_token,
                    contended: *others > 0,
                }))
            }
            // A script answers with the length in place of a long result.
            [Value::Int(2), Value::Int(bytes @ 0..), _] => {
                self.replay(locks, usize::try_from(*bytes).unwrap_or(usize::MAX), kind)
                    .await
            }
            [Value::Int(2), result, _] => Ok(Reply::Done(self.text(result)?)),
            [
                Value::Int(0),
                holder,
                remaining,
                Value::Int(index),
                Value::Int(first),
            ] => {
                let index = usize::try_from(*index).unwrap_or_default();
                self.refused(&self.text(holder)?, remaining, index, *first == 1)
            }
            _ => Err(self.unexpected(reply)),
        }
    }

    /// Reads the long result that a script has found. If it has expired since, this asks for the
    /// locks again.
    fn replay<'a>(
        &'a self,
        locks: &'a [Lock<'a>],
        bytes: usize,
        kind: AcquireKind,
    ) -> Boxed<'a, Result<Reply>> {
        Box::pin(async move {
            let Some(lock) = locks.iter().find(|lock| lock.idempotent) else {
                return too_few();
            };
            match self.download(lock, bytes).await? {
                Some(result) => Ok(Reply::Done(result)),
                None => self.acquire(locks, kind).await,
            }
        })
    }

    /// Somebody else holds the lock at this place, or it is no lock.
    fn refused(
        &self,
        holder: &str,
        remaining: &Value,
        index: usize,
        is_first: bool,
    ) -> Result<Reply> {
        let remaining = match remaining {
            Value::Int(-1) if holder.is_empty() => {
                return Err(StoreError::foreign("a value that is not a string").at(index));
            }
            Value::Int(-1) => {
                let dots = if holder.chars().count() > 40 {
                    ".."
                } else {
                    ""
                };
                let found = format!("the string `{holder:.40}{dots}` without an expiry");
                return Err(StoreError::foreign(found).at(index));
            }
            // With -2, it expired between the two questions.
            Value::Int(millis) => Duration::from_millis(u64::try_from(*millis).unwrap_or(0)),
            other => return Err(self.unexpected(other)),
        };
        let refusal = Refusal {
            index,
            holder: owner(holder),
            remaining,
            unsettled: false,
        };
        Ok(Reply::Refused {
            refusal,
            ahead: is_first.then_some(0),
        })
    }
}
