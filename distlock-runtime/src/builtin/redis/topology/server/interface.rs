//! Defines [`Servers`], the interface shared by a single server and a cluster.

use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use super::Server;
use crate::FencingToken;
use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::builtin::redis::operations::acquire::AcquireKind;
use crate::builtin::redis::transport::connection::Connection;
use crate::builtin::redis::transport::pool::Pool;
use crate::builtin::wait::heartbeats::SendHeartbeats;
use crate::builtin::wait::waiters::AcquireReply;
use crate::builtin::wait::wakeups::Wakeups;
use crate::store::{Answer, Boxed, Finding, Lock, Released, Renewed, StoreError};

/// The servers behind a `RedisStore`: one server, or the nodes of a cluster.
pub(crate) trait Servers: SendHeartbeats + fmt::Debug + Send + Sync + 'static {
    fn connect(&self) -> impl Future<Output = Result<()>> + Send;

    /// Acquires all locks, or none. The locks must be in the same slot. Stores the connection in
    /// `sent_on` before sending, so that the caller can track an unanswered request.
    fn acquire(
        &self,
        locks: &[Lock<'_>],
        kind: AcquireKind<'_>,
        sent_on: &mut Option<Arc<Connection>>,
    ) -> impl Future<Output = Result<AcquireReply>> + Send;

    fn renew(
        &self,
        locks: &[Lock<'_>],
        answer: Answer<'_, Renewed>,
    ) -> impl Future<Output = ()> + Send;

    fn release(
        &self,
        locks: &[Lock<'_>],
        answer: Answer<'_, Released>,
    ) -> impl Future<Output = ()> + Send;

    fn release_one(&self, lock: &Lock<'_>) -> impl Future<Output = Result<Released>> + Send;

    /// Runs `request` on the server that owns the lock's key. A cluster repeats the request after
    /// each redirect.
    fn on_owner<T: Send>(
        &self,
        lock: &Lock<'_>,
        request: impl for<'a> Fn(&'a Server, &'a Lock<'a>) -> Boxed<'a, Result<T>> + Send,
    ) -> impl Future<Output = Result<T>> + Send;

    /// Pings the server that owns the lock's key.
    fn ping_owner(&self, lock: &Lock<'_>) -> impl Future<Output = Result<()>> + Send {
        self.on_owner(lock, |server, lock| boxed(server.ping(lock)))
    }

    /// Returns the pools of all servers that may have locks.
    fn pools(&self) -> impl Future<Output = Result<Vec<Arc<Pool>>>> + Send;

    fn diagnose(&self, timeout: Duration) -> impl Future<Output = Vec<Finding>> + Send;

    /// Raises each lock's stored fencing token to `token`. The locks must be in the same slot.
    fn raise(
        &self,
        locks: &[Lock<'_>],
        token: FencingToken,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Subscribes to notifications and wakes waiters. Returns the error that ended the
    /// subscription.
    fn subscribe(&self, wakeups: &Wakeups) -> impl Future<Output = StoreError> + Send;

    /// Runs in the background for as long as the store is in use.
    fn run_in_background(&self) -> impl Future<Output = ()> + Send {
        pending()
    }
}
