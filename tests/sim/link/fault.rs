//! Injects a single fault into a chosen request.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::sync::watch;

use super::{Server, now};
use crate::request::key_only;
use crate::store::Store;

/// What happens to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
pub(crate) enum Fault {
    Lost,
    /// The server applies the request, but the reply is lost.
    Unanswered,
    /// The request is delayed until the server has applied this many other requests.
    Late(usize),
    /// Like `Unanswered`, but the server then stays unreachable for this long.
    Outage(Duration),
}

/// The fault to inject in one run, and the effect that it had.
pub(crate) struct PlannedFault {
    /// The zero-based index of the request, counted across all processes.
    pub(crate) request: usize,
    pub(crate) fault: Fault,
    /// The key whose stored value is recorded in `change`.
    pub(crate) watched: &'static str,
    /// The value of the `watched` key before and after the faulty request. This is empty until the
    /// server has applied the request.
    pub(crate) change: OnceLock<[Option<String>; 2]>,
}

impl PlannedFault {
    /// Applies the fault to `request`. Returns the reply, or `None` if it is lost.
    pub(super) async fn hit<T>(
        &self,
        server: &Server,
        request: impl FnOnce(&Server) -> T,
    ) -> Option<T> {
        match self.fault {
            Fault::Lost => return None,
            Fault::Unanswered => {}
            Fault::Outage(time) => server.cut(time),
            Fault::Late(others) => wait_for_more(server.answered.subscribe(), others).await,
        }

        let watched = key_only(self.watched, Duration::ZERO);
        let read = || server.step(|store| now(store.result(watched))).unwrap();
        let before = read();
        let reply = request(server);
        self.change.set([before, read()]).unwrap();

        matches!(self.fault, Fault::Late(_)).then_some(reply)
    }
}

async fn wait_for_more(mut count: watch::Receiver<usize>, more: usize) {
    let target = *count.borrow() + more;
    drop(count.wait_for(|count| *count >= target).await);
}
