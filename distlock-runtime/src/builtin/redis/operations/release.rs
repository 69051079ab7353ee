//! Releases a lock over a single connection.

use std::io;
use std::time::Duration;

use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::builtin::redis::protocol::errors::is_cross_slot;
use crate::builtin::redis::protocol::outcomes::Freed;
use crate::builtin::redis::protocol::scripts::{Eval, RELEASE};
use crate::builtin::redis::transport::connection::Connection;
use crate::store::{Lock, StoreError};

impl Connection {
    /// Releases a lock that may have waiters.
    pub(crate) async fn release(&self, lock: &Lock<'_>, timeout: Duration) -> Result<Freed> {
        // Queues need scripts, so on a server without scripts the lock can't have waiters.
        if !self.link.capabilities.has_scripts {
            return boxed(self.free_unwaited(lock, timeout)).await;
        }

        let mut mark = lock.save.and_then(|_| self.mark_to_send(lock));
        let reply = loop {
            match self.execute(Eval::One(&RELEASE, lock, mark), timeout).await {
                // The mark is on another shard, so it needs its own request.
                Err(error) if mark.is_some() && is_cross_slot(&error) => mark = None,
                reply => break reply,
            }
        };

        let freed = Freed::from_release(self.int_reply(reply)?);
        if let (Some(mark), Freed::Released) = (mark, freed) {
            mark.confirm();
        }
        Ok(freed)
    }

    /// Releases a lock, and ensures that the release runs after every earlier command on this
    /// connection. Unlike all other requests, this one may come from another runtime.
    pub(crate) async fn release_behind(&self, lock: &Lock<'_>) -> Result<Freed> {
        // Close the batches first. Otherwise, a batched release would overtake an acquisition that
        // is deferred or still in an open batch.
        if let Some(socket) = self.link.socket() {
            socket.close_batches();
        }

        // Writes to a former primary are lost, so there is nothing to release.
        if let Some(primary) = &self.endpoint.primary
            && primary.has_moved()
        {
            let text = format!("{} is no longer the primary", self.address());
            return Err(StoreError::unanswered(text));
        }

        // The socket's own timer doesn't fire while the socket's runtime is blocked.
        let release = boxed(self.release(lock, lock.timeout));
        let reply = tokio::time::timeout(lock.timeout, release).await;
        reply.unwrap_or_else(|elapsed| {
            let error = io::Error::from(elapsed).into();
            self.update_health(Some(&error), lock.timeout);
            Err(self.explain(error))
        })
    }
}
