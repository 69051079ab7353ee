//! Sends the heartbeats that keep idle waiters in their queues.

use std::slice::from_ref;
use std::time::Duration;

use redis::Value;

use crate::builtin::Result;
use crate::builtin::redis::protocol::errors::is_noscript;
use crate::builtin::redis::protocol::scripts::{HEARTBEAT, heartbeat};
use crate::builtin::redis::protocol::value::{is_revoked, owner};
use crate::builtin::redis::transport::connection::{Connection, timeout_of};
use crate::builtin::wait::heartbeats::Refusals;
use crate::store::{Lock, Refusal};

impl Connection {
    /// Sends the heartbeats of all locks in one command. If the keys may be on several shards,
    /// pipelines one command for each lock.
    pub(crate) async fn heartbeats(&self, locks: &[Lock<'_>], extra: Duration) -> Result<Refusals> {
        let command = |eval, locks: &[Lock<'_>]| heartbeat(eval, locks, self.identity(), extra);
        let timeout = timeout_of(locks);

        if self.endpoint.setup.has_one_shard() {
            match self
                .call(&HEARTBEAT, &|eval| command(eval, locks), timeout)
                .await
            {
                // The server may have rejected the whole command because of one lock, or because
                // the locks are in different slots. Fall back to one command per lock.
                Err(error) if !error.is_transient() => {}
                reply => return Ok(self.refusals(&reply?)),
            }
        }

        let mut commands: Vec<_> = locks
            .iter()
            .map(|lock| command(HEARTBEAT.by_hash(), from_ref(lock)))
            .collect();
        let explain = |error| self.explain(error);
        let mut replies = self.send_all(&commands, timeout).await.map_err(explain)?;

        // If a command failed with `NOSCRIPT`, resend the pipeline and use `EVAL` for the first
        // such command. This loads the script, so that the `EVALSHA` commands after it can succeed.
        let unknown = replies
            .iter()
            .position(|reply| reply.as_ref().is_err_and(is_noscript));
        if let Some((first, lock)) =
            unknown.and_then(|index| commands.get_mut(index).zip(locks.get(index)))
        {
            *first = command(HEARTBEAT.by_text(), from_ref(lock));
            replies = self.send_all(&commands, timeout).await.map_err(explain)?;
        }

        Ok(replies
            .into_iter()
            .map(|reply| self.refusals(&reply.ok()?).pop()?)
            .collect())
    }

    /// Parses the reply of `HEARTBEAT`, which gives the holder and the remaining milliseconds for
    /// each waiter. A time of -1 becomes `None`, which means that the waiter must run the `WAIT`
    /// script itself.
    fn refusals(&self, reply: &Value) -> Refusals {
        let obstacle = |pair: &[Value]| {
            let [holder, Value::Int(remaining)] = pair else {
                return None;
            };
            let remaining = Duration::from_millis(u64::try_from(*remaining).ok()?);
            let value = self.text(holder).ok()?;
            Some(Refusal::from_server(&owner(&value), remaining).revoked_if(is_revoked(&value)))
        };

        reply
            .as_sequence()
            .unwrap_or_default()
            .chunks(2)
            .map(obstacle)
            .collect()
    }
}
