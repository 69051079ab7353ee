//! Leader election: the leader is the holder of a lock.
//!
//! A campaign is a call that waits for the lock as a standby, without a deadline, and runs the task
//! while it holds the lock. After a lost lock or a store error, the candidate pauses and campaigns
//! again. The loop ends when the task returns with its lease intact, or at a shutdown.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};

use super::LockRequest;
use crate::base::clock::Time;
use crate::call::{Engine, LeaseCell, by_outcome, of_prepared, run};
use crate::request::Identity;
use crate::{Lease, LockError, LostReason};

/// The pause before the next campaign, without jitter. It lets other candidates go first, and
/// limits the load on a store that returns errors.
const PAUSE: Duration = Duration::from_secs(1);

/// The pause between a term and a new call of `lead`. It covers the release, and a standby's next read.
const STEP_DOWN_PAUSE: Duration = Duration::from_millis(1_500);

/// # Leader election
impl LockRequest {
    /// Campaigns for leadership, and runs `task` for each term. Of all processes that call this
    /// with the same key, one leads.
    ///
    /// On Redis, PostgreSQL, MySQL and files, the first campaign starts after one second. This lets
    /// a standby take over before a failed leader's restarted process can.
    ///
    /// This waits without a deadline, also through outages of the store. When the lock is lost or
    /// revoked, the task is stopped at its next `.await`, and this campaigns again. With
    /// [`OnLost::Finish`](crate::OnLost::Finish), the task has to return first. It then runs
    /// **without the lock**, also after the deadline of a shutdown. [`Lease::stopping`] returns on
    /// the loss, and the output of that term is dropped.
    ///
    /// When the task returns, also with an `Err`, the next candidate gets the lock within about a
    /// second, and this returns the output. If you call this again at once, it lets the others go first for
    /// 1.5 seconds. Have the task return after [`Lease::stopping`], so that it can
    /// clean up during a [shutdown](crate::LockManager::shutdown), also under further locks. A
    /// shutdown that finds no task running, or has to stop it at its deadline, gives `None`.
    ///
    /// # Errors
    ///
    /// Only those that a further campaign would repeat: [`LockError::InvalidKey`],
    /// [`LockError::InvalidOption`] (also for `wait` and `retry`), [`LockError::ForeignValue`], and
    /// those of a nested call. Failures of the store are logged.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the task is dropped, too, and the lock is freed.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::LockManager;
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = LockManager::in_memory();
    /// let leader = tokio::spawn(locks.lock("consumer").lead(|lease| async move {
    ///     while !lease.is_stopping() {
    ///         // Consume a message.
    ///         # tokio::task::yield_now().await;
    ///     }
    /// }));
    /// # tokio::task::yield_now().await;
    /// locks.shutdown(Duration::from_secs(10)).await;
    /// leader.await??;
    /// # Ok(()) }
    /// ```
    #[doc(alias("leader_election", "campaign"))]
    pub async fn lead<F: Future>(
        self,
        mut task: impl FnMut(Lease) -> F,
    ) -> Result<Option<F::Output>, LockError> {
        let engine = self.engine;
        let options = self.options.leading()?;
        engine.watchdog.ensure_not_forked()?;

        let request = || LockRequest {
            engine: engine.clone(),
            keys: self.keys.clone(),
            options,
        };
        let key = self.keys.first().cloned().unwrap_or_default();

        if let Some(start) = first_campaign(&engine, &key) {
            // Report an invalid key or option without the delay.
            request().prepare(Identity::default())?;
            engine.until(start, engine.closing()).await?;
        }

        while !engine.is_closing() {
            let mut prepared = request().prepare(Identity::default())?;

            let cell = LeaseCell::default();
            prepared.lease = Some(cell.clone());
            let lease = || {
                cell.get()
                    .map_or_else(Lease::none, |held| held.lease.clone())
            };

            let campaign = run(
                of_prepared(Ok(prepared)),
                async {
                    let _term = Term {
                        engine: &engine,
                        key: &key,
                    };
                    Ok(task(lease()).await)
                },
                by_outcome(),
            );
            match until_shutdown(&engine, &cell, pin!(campaign)).await {
                // The output counts only if the lock wasn't lost. The lease is released by now, or
                // still held while one of its `spawn_blocking` closures runs.
                Ok(output) if matches!(lease().check(), Ok(()) | Err(LostReason::Released)) => {
                    return Ok(Some(output));
                }
                Ok(_)
                | Err(LockError::Lost { .. } | LockError::Store { .. } | LockError::ShuttingDown) =>
                    {}
                Err(error) if error.is_transient() => {}
                Err(error) => return Err(error),
            }

            let next = Time::after(PAUSE.mul_f64(1.0 + fastrand::f64() / 2.0));
            engine.until(next, engine.closing()).await?;
        }

        Ok(None)
    }
}

/// Returns when a new call of `lead` may begin to campaign, or `None` if it needn't wait.
///
/// Standbys that poll take up to a second to notice that the lock is free. A leader that has just
/// stepped down or failed must not overtake them, even if it comes back in a new process. That process
/// can't know its past, so on a store that doesn't queue standbys, every new candidate waits.
fn first_campaign(engine: &Engine, key: &str) -> Option<Time> {
    let last_term = engine
        .ended_terms
        .lock()
        .iter()
        .rfind(|(ended, _)| ended == key)
        .map(|(_, end)| end.saturating_add(STEP_DOWN_PAUSE));

    let standbys_poll = engine.store.has_polling_standbys();
    last_term.max(standbys_poll.then(|| Time::after(PAUSE)))
}

/// Records the end of a leader's term when it is dropped.
struct Term<'a> {
    engine: &'a Engine,
    key: &'a str,
}

impl Drop for Term<'_> {
    fn drop(&mut self) {
        let mut ended = self.engine.ended_terms.lock();
        ended.retain(|(_, end)| end.age() < STEP_DOWN_PAUSE);
        ended.push((self.key.to_owned(), Time::now()));
    }
}

/// Runs `campaign`, and cancels it if a shutdown begins before it has won.
///
/// This matters if the candidate holds another lock. A shutdown lets holders keep waiting for
/// locks, so it would wait for this campaign until the deadline. Other candidates fail by
/// themselves.
async fn until_shutdown<T>(
    engine: &Engine,
    won: &LeaseCell,
    campaign: impl Future<Output = Result<T, LockError>> + Unpin,
) -> Result<T, LockError> {
    match select(campaign, pin!(engine.closing())).await {
        Either::Left((outcome, _)) => outcome,
        Either::Right(_) if won.get().is_none() && engine.ensure_open().is_ok() => {
            Err(LockError::ShuttingDown)
        }
        Either::Right(((), campaign)) => campaign.await,
    }
}
