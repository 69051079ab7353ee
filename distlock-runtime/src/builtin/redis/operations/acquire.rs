//! Acquires locks over a single connection and parses the replies.
//!
//! The first attempt to acquire a plain exclusive lock is a single `SET NX PX`. Everything else
//! runs a script. The scripts recognize the caller's own value, so it is safe to retry a request
//! whose reply was lost.

use std::borrow::Cow;
use std::slice::from_ref;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redis::Value;

use super::confirmation::Via;
use super::eval::too_few;
use crate::FencingToken;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::builtin::redis::protocol::address::elements;
use crate::builtin::redis::protocol::command::Command;
use crate::builtin::redis::protocol::errors::{is_ask, is_cross_slot, is_wrong_type};
use crate::builtin::redis::protocol::scripts::{
    ACQUIRE, Eval, SHARE, Script, TRANSFER, WAIT, millis,
};
use crate::builtin::redis::protocol::value::{
    OTHER_PROGRAM, is_bare_lock, is_revoked, is_value_of, owner,
};
use crate::builtin::redis::transport::connection::{Connection, Reply, since, timeout_of};
use crate::builtin::redis::transport::socket::Outgoing;
use crate::builtin::redis::transport::survey::Due;
use crate::builtin::wait::waiters::AcquireReply;
use crate::store::{
    Boxed, Cause, Grant, HolderKind, Lock, LockMode, MarkChange, Refusal, StoreError, WILL_QUEUE,
};
use crate::types::options::Options;

/// The status that an acquisition script returns when it refuses the lock.
const REFUSED: i64 = 0;

/// The status that an acquisition script returns when it grants the lock.
const GRANTED: i64 = 1;

/// The status that an acquisition script returns when it finds a saved result.
const HAS_RESULT: i64 = 2;

/// The status that an acquisition script returns when it grants the lock and creates its mark.
const GRANTED_WITH_MARK: i64 = 3;

/// The status that an acquisition script returns when it grants the lock, and finds that the mark
/// that the caller asked for doesn't exist.
const GRANTED_UNMARKED: i64 = 4;

/// The `PTTL` of a key without an expiry.
const NO_EXPIRY: i64 = -1;

/// The kind of acquisition, which determines the command to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AcquireKind<'a> {
    /// No earlier request is expected to have set the locks.
    First,
    /// An earlier request may have set the locks.
    Retry,
    /// Joins the lock's queue if the lock isn't granted.
    Wait,
    /// Takes the lock over from this token.
    Transfer(&'a str),
}

impl Connection {
    /// Acquires all locks, or none.
    pub(crate) async fn acquire(
        &self,
        locks: &[Lock<'_>],
        kind: AcquireKind<'_>,
        via: Via<'_>,
    ) -> Result<AcquireReply> {
        if self.may_be_replica() {
            boxed(self.ensure_primary(timeout_of(locks))).await?;
        }
        if let Some(lock) = locks.first().filter(|lock| lock.mode.is_shared())
            && !self.endpoint.setup.may_share.load(Ordering::Relaxed)
        {
            boxed(self.check_share_rights(lock)).await?;
        }

        if let ([lock], AcquireKind::Transfer(from)) = (locks, kind) {
            return boxed(self.transfer(from, lock, via)).await;
        }

        if let [lock] = locks
            && lock.expects_refusal
            && let Some(remaining) = boxed(self.busy_for(lock)).await?
        {
            let refusal = Refusal::by_another_caller(remaining);
            return Ok(AcquireReply::Refused {
                refusal,
                ahead: None,
            });
        }

        // A server without scripts needs a plain `SET` even for a retry. If the earlier request
        // already set the lock, this `SET` is refused, but `query_holder` then sees that the lock
        // is ours.
        let may_set = kind == AcquireKind::First
            || kind == AcquireKind::Retry && !self.link.capabilities.has_scripts;
        let lock = match locks {
            [lock] if may_set && !lock.fenced && !lock.idempotent && !lock.mode.is_shared() => lock,
            // Box the other paths to keep the future small.
            [lock] => return boxed(self.acquire_by_script(lock, kind, via)).await,
            _ => return boxed(self.acquire_all(locks, via)).await,
        };

        match self
            .set(lock, via)
            .await
            .map_err(|error| self.explain(error))?
        {
            Value::Okay => return Ok(AcquireReply::Granted(Grant::default())),
            Value::Nil => {}
            other => return Err(self.unexpected(&other)),
        }

        // A caller that joins the queue next doesn't need the holder's name.
        if lock.next_try == WILL_QUEUE {
            return Ok(AcquireReply::Refused {
                refusal: Refusal::by_another_caller(Duration::ZERO),
                ahead: None,
            });
        }
        boxed(self.query_holder(lock, via)).await
    }

    /// Takes a lock over from the token `from`. A refusal means that this token doesn't hold it.
    async fn transfer(&self, from: &str, lock: &Lock<'_>, via: Via<'_>) -> Result<AcquireReply> {
        if !self.link.capabilities.has_scripts {
            let error = StoreError::permanent("the server doesn't support Lua scripts");
            return Err(error.because(Cause::NotImplemented));
        }

        let command = |eval| TRANSFER.command(eval, lock, self.identity()).arg(from);
        let eval = Eval::Other(&TRANSFER.source, &command);
        let reply = self.execute_via(via, eval, lock.timeout).await;
        Ok(match self.int_reply(reply)? {
            GRANTED => AcquireReply::Granted(Grant::default()),
            _ => AcquireReply::Refused {
                refusal: Refusal::by_another_caller(Duration::ZERO),
                ahead: None,
            },
        })
    }

    /// Checks with a single command whether a lock is held. Returns the time left on the lease
    /// (zero if unknown), or `None` if the lock may be free.
    pub(crate) async fn busy_for(&self, lock: &Lock<'_>) -> Result<Option<Duration>> {
        let command = if lock.mode.is_shared() {
            "ZCARD"
        } else {
            "PTTL"
        };
        let read = Command::new(command).name(&self.identity().name_of(lock), "");
        let number = match self.send(&read, lock.timeout).await {
            Ok(Value::Int(number)) => number,
            Ok(other) => return Err(self.unexpected(&other)),
            // The caller wants a shared lock, but the lock is held exclusively.
            Err(error) if is_wrong_type(&error) => return Ok(Some(Duration::ZERO)),
            Err(error) => return Err(self.explain(error)),
        };

        Ok(match lock.mode {
            LockMode::Exclusive => number.try_into().ok().map(Duration::from_millis),
            // The set contains a counter as well as the holders, so all permits are taken once it
            // has more than `permits` members.
            LockMode::Permits(permits) if number > permits.into() => Some(Duration::ZERO),
            LockMode::Permits(_) | LockMode::Read => None,
        })
    }

    /// Acquires a lock with a plain `SET`, so that it costs no more than a hand-written Redis lock.
    fn set<'a>(&'a self, lock: &Lock<'_>, via: Via<'a>) -> Reply<'a> {
        let set = Command::unnamed()
            .joined(["SET"])
            .name(&self.identity().name_of(lock), "")
            .value(lock)
            .joined(["NX"])
            .joined(["PX"])
            .number(millis(lock.ttl));
        match via {
            Some(confirmation) => confirmation.send(set, lock.timeout),
            None => self.send_as(Outgoing::Deferred, &set, lock.timeout),
        }
    }

    /// Reads the holder and the remaining ttl of a lock whose `SET` was refused.
    ///
    /// The holder may have changed since the `SET`. This is harmless, because the details are only
    /// used in messages and to choose the backoff before the next attempt.
    async fn query_holder(&self, lock: &Lock<'_>, via: Via<'_>) -> Result<AcquireReply> {
        let name = &self.identity().name_of(lock);
        let begin = Time::now();
        // Read only the start of the value, because another program's value may be megabytes long.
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
            // A bare key that isn't a string is another program's lock. Redisson uses a hash, for
            // example.
            if self.identity().is_bare()
                && let Some(Ok(remaining)) = replies.get(1)
            {
                return self.refused("", remaining, 0, None);
            }

            // The key may be a shared lock, which is stored as a sorted set. Retry with the script,
            // which checks whether all leases in the set have expired.
            return self.retry_by_script(&since(begin, lock), via).await;
        }

        let replies: Result<Vec<_>, _> = replies.into_iter().collect();
        match replies.map_err(explain)?.as_slice() {
            [found, remaining] => {
                let found = self.text(found)?;
                if is_value_of(lock, &found) {
                    // One of our earlier requests set the lock. Restart the lease, because the
                    // caller measures it from this attempt.
                    let lock = since(begin, lock);
                    if self.link.capabilities.has_scripts {
                        return self.retry_by_script(&lock, via).await;
                    }

                    let renewing = self.send_via(via, self.native_renewal(&lock), lock.timeout);
                    if renewing.await.map_err(|error| self.explain(error))? == Value::Okay {
                        return Ok(AcquireReply::Granted(Grant::default()));
                    }
                }

                self.refused(&found, remaining, 0, None)
            }
            other => Err(self.unexpected(&Value::Array(other.to_vec()))),
        }
    }

    /// Runs the acquisition script after a `SET` has found the lock's key on this server.
    ///
    /// While a slot is migrating, Redis 6 replies with `ASK` if any of a script's keys is missing.
    /// Following that redirect would repeat the `SET` on the other node, where the lock is free.
    async fn retry_by_script(&self, lock: &Lock<'_>, via: Via<'_>) -> Result<AcquireReply> {
        match self.acquire_by_script(lock, AcquireKind::Retry, via).await {
            Err(error) if is_ask(&error) => Err(error.because(Cause::LockIsHere)),
            reply => reply,
        }
    }

    /// Acquires one lock with a script, which is chosen by the lock's mode and by `kind`.
    async fn acquire_by_script(
        &self,
        lock: &Lock<'_>,
        kind: AcquireKind<'_>,
        via: Via<'_>,
    ) -> Result<AcquireReply> {
        let script = match kind {
            AcquireKind::Wait => &WAIT,
            _ if lock.mode.is_shared() => &SHARE,
            _ => &ACQUIRE,
        };

        // A mark that may be refused or delayed needs its own request (see `attempts.rs`).
        let mark = match lock.mark {
            Some(_) if kind == AcquireKind::First && self.may_carry_mark(via) => {
                self.mark_to_send(lock)
            }
            _ => None,
        };

        let acquiring = self.run_acquisition(script, lock, mark, via);
        let due = mark.map_or(Due::Nothing, |_| self.survey.due());
        let (reply, is_surveyed) = if due == Due::Nothing {
            (acquiring.await?, true)
        } else {
            let surveying = self.with_survey(due, lock.timeout, boxed(acquiring));
            let (reply, survey) = boxed(surveying).await;
            (reply?, survey.is_ok() && self.may_carry_mark(via))
        };

        let status = elements(&reply).first().unwrap_or(&reply);
        if let Some(mark) = mark
            && is_surveyed
            && *status == Value::Int(GRANTED_WITH_MARK)
        {
            match via {
                Some(confirmation) => confirmation.has_mark.store(true, Ordering::Relaxed),
                None => mark.confirm(),
            }
        }

        self.parse_reply(&reply, from_ref(lock), kind, via).await
    }

    /// Runs an acquisition script. If that is possible, it also creates `mark`, or answers the lock's
    /// `mark_query`.
    async fn run_acquisition(
        &self,
        script: &'static Script,
        lock: &Lock<'_>,
        mut mark: Option<&MarkChange>,
        via: Via<'_>,
    ) -> Result<Value> {
        let mut lock = self.with_answerable_query(lock);
        loop {
            let names_mark = mark.is_some() || lock.mark_query.is_some();
            let eval = Eval::One(script, &lock, mark);
            let reply = self.execute_via(via, eval, lock.timeout).await;
            if !(names_mark && reply.as_ref().is_err_and(is_cross_slot)) {
                return reply;
            }

            // The mark is on another shard, so it needs its own request.
            mark = None;
            lock.mark_query = None;
        }
    }

    /// Returns a copy of `lock`, without its `mark_query` if the mark may be on another server.
    fn with_answerable_query<'a>(&self, lock: &Lock<'a>) -> Lock<'a> {
        let has_one_shard = self.endpoint.setup.has_one_shard();
        Lock {
            mark_query: lock.mark_query.filter(|_| has_one_shard),
            ..*lock
        }
    }

    /// Returns whether, by the last reading, an acquisition can write a mark that will survive.
    fn may_carry_mark(&self, via: Via<'_>) -> bool {
        let is_protected = match via {
            Some(_) => self.monitor.replicas().keep_up(self.acks()),
            None => !self.needs_confirmation(),
        };
        is_protected && self.survey.seems_safe() && !self.may_be_replica()
    }

    /// Acquires several locks atomically, with `ACQUIRE_ALL`.
    async fn acquire_all(&self, locks: &[Lock<'_>], via: Via<'_>) -> Result<AcquireReply> {
        let Some(first) = locks.first() else {
            return Ok(AcquireReply::Granted(Grant::default()));
        };

        let answerable = |lock| self.with_answerable_query(lock);
        let sent: Cow<'_, [Lock<'_>]> = if self.endpoint.setup.has_one_shard() {
            locks.into()
        } else {
            locks.iter().map(answerable).collect()
        };

        let eval = Eval::AcquireAll(first, &sent);
        let reply = self.execute_via(via, eval, timeout_of(locks)).await?;
        self.parse_reply(&reply, locks, AcquireKind::Retry, via)
            .await
    }

    /// Parses the reply of an acquisition script, which is an array that begins with the status.
    /// For a granted lock, the reply may also be just the status.
    async fn parse_reply(
        &self,
        reply: &Value,
        locks: &[Lock<'_>],
        kind: AcquireKind<'_>,
        via: Via<'_>,
    ) -> Result<AcquireReply> {
        if *elements(reply).first().unwrap_or(reply) == Value::Int(GRANTED_UNMARKED)
            && let Some(query) = locks.iter().find_map(|lock| lock.mark_query)
        {
            query.note_absent();
        }

        match elements(reply) {
            [] if matches!(
                reply,
                Value::Int(GRANTED | GRANTED_WITH_MARK | GRANTED_UNMARKED)
            ) =>
            {
                Ok(AcquireReply::Granted(Grant::default()))
            }
            [
                Value::Int(GRANTED | GRANTED_WITH_MARK | GRANTED_UNMARKED),
                token,
                Value::Int(others),
            ] => {
                let fencing_token = if locks.first().is_some_and(|lock| lock.fenced) {
                    let parsed = self.text(token)?.parse().ok().and_then(FencingToken::new);
                    Some(parsed.ok_or_else(|| self.unexpected(token))?)
                } else {
                    None
                };
                Ok(AcquireReply::Granted(Grant {
                    fencing_token,
                    contended: *others > 0,
                }))
            }
            // For a long result, the script only estimates the length, and we download the result
            // separately.
            [Value::Int(HAS_RESULT), Value::Int(bytes @ 0..), _] => {
                self.replay(
                    locks,
                    usize::try_from(*bytes).unwrap_or(usize::MAX),
                    kind,
                    via,
                )
                .await
            }
            [Value::Int(HAS_RESULT), result, _] => Ok(AcquireReply::Done(self.text(result)?)),
            [
                Value::Int(REFUSED),
                holder,
                remaining,
                Value::Int(index),
                Value::Int(first),
            ] => {
                let index = usize::try_from(*index).unwrap_or_default();
                let ahead = (*first == 1).then_some(0);
                self.refused(&self.text(holder)?, remaining, index, ahead)
            }
            _ => Err(self.unexpected(reply)),
        }
    }

    /// Downloads the long result that a script has found. If the result has expired meanwhile,
    /// tries to acquire the locks again. The future is boxed because it is recursive.
    fn replay<'a>(
        &'a self,
        locks: &'a [Lock<'a>],
        bytes: usize,
        kind: AcquireKind<'a>,
        via: Via<'a>,
    ) -> Boxed<'a, Result<AcquireReply>> {
        boxed(async move {
            let Some(lock) = locks.iter().find(|lock| lock.idempotent) else {
                return too_few();
            };
            match self.download(lock, bytes).await? {
                Some(result) => Ok(AcquireReply::Done(result)),
                None => self.acquire(locks, kind, via).await,
            }
        })
    }

    /// Builds the refusal for the lock at `index`, whose `PTTL` is `remaining`. Fails if the key
    /// has no expiry, because such a key isn't a lock. The exception is another program's key in
    /// the bare layout, which is treated as a held lock.
    fn refused(
        &self,
        holder: &str,
        remaining: &Value,
        index: usize,
        ahead: Option<u32>,
    ) -> Result<AcquireReply> {
        let is_foreign = self.identity().is_bare() && !is_bare_lock(holder);
        let name = if is_foreign {
            OTHER_PROGRAM.to_owned()
        } else {
            owner(holder)
        };

        let refusal = match remaining {
            Value::Int(NO_EXPIRY) if holder.is_empty() => {
                let found = "an empty string or a value that is not a string";
                return Err(StoreError::foreign(found).at(index));
            }
            // Many other libraries set no expiry on their locks (redis-py's default), or set it
            // with a second command. Treat the key as a held lock, which its holder will delete.
            Value::Int(NO_EXPIRY) if is_foreign => Refusal {
                kind: HolderKind::WithoutExpiry,
                ..Refusal::by(name, Options::MAX_TTL)
            },
            Value::Int(NO_EXPIRY) => {
                let dots = if holder.chars().count() > 40 {
                    ".."
                } else {
                    ""
                };
                let found = format!("the string `{holder:.40}{dots}` without an expiry");
                return Err(StoreError::foreign(found).at(index));
            }
            // -2 means that the lock expired between `GETRANGE` and `PTTL`.
            Value::Int(millis) => {
                let remaining = Duration::from_millis(u64::try_from(*millis).unwrap_or(0));
                Refusal::from_server(&name, remaining)
            }
            other => return Err(self.unexpected(other)),
        };

        let refusal = Refusal { index, ..refusal };
        Ok(AcquireReply::Refused {
            refusal: refusal.revoked_if(is_revoked(holder)),
            ahead,
        })
    }
}
