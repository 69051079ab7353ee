//! An async mutex that its waiters can take away.
//!
//! The application decides when its futures are polled, so a caller that holds an ordinary mutex could
//! block all others forever. The same goes for a waiter that is next in line but isn't polled.
//!
//! Each turn therefore has a deadline. A waiter that finds the deadline in the past replaces the
//! mutex, and the waiters that are still being polled queue again. The previous holder may resume at
//! any time, so use [`Turns`] only to avoid duplicate work, and never for correctness.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::clock::Time;
use super::sync::Mutex;

#[derive(Default)]
pub(crate) struct Turns(Mutex<State>);

#[derive(Default)]
struct State {
    /// A semaphore with one permit, which is created on demand.
    queue: Option<Arc<Semaphore>>,
    /// When the latest turn should be over.
    deadline: Time,
}

/// A guard that ends the turn when it is dropped.
pub(crate) struct Turn<'a> {
    turns: &'a Turns,
    permit: OwnedSemaphorePermit,
}

impl Turns {
    /// Waits for a turn that should last at most `length`. That is also how often a waiter checks the
    /// deadline, using the timer of `runtime`.
    pub(crate) async fn take(&self, length: Duration, runtime: &Handle) -> Turn<'_> {
        loop {
            let create = || Arc::new(Semaphore::new(1));
            let queue = self.0.lock().queue.get_or_insert_with(create).clone();

            if let Some(permit) = self.wait_in(queue, length, runtime).await {
                let turn = Turn {
                    turns: self,
                    permit,
                };
                turn.extend(length);
                return turn;
            }
        }
    }

    /// Returns `None` if `queue` is replaced.
    async fn wait_in(
        &self,
        queue: Arc<Semaphore>,
        interval: Duration,
        runtime: &Handle,
    ) -> Option<OwnedSemaphorePermit> {
        let mut acquiring = pin!(queue.clone().acquire_owned());

        // A caller with little time must not wait behind a turn that is already overdue.
        let mut time = interval.min(self.0.lock().deadline.remaining());
        loop {
            let waiting = {
                let _entered = runtime.enter();
                timeout(std::mem::replace(&mut time, interval), acquiring.as_mut())
            };
            if let Ok(permit) = waiting.await {
                return permit.ok();
            }

            // Close the queue after unlocking the mutex, because closing it wakes other tasks.
            let mut state = self.0.lock();
            let is_overdue = Time::now() >= state.deadline;
            let stuck = (state.queue).take_if(|it| is_overdue && Arc::ptr_eq(it, &queue));
            drop(state);
            if let Some(stuck) = stuck {
                stuck.close();
            }
        }
    }
}

impl Turn<'_> {
    /// Moves the deadline to `length` from now. Returns `false` if the turn has been taken away.
    pub(crate) fn extend(&self, length: Duration) -> bool {
        let is_ours = !self.permit.semaphore().is_closed();
        if is_ours {
            self.turns.0.lock().deadline = Time::after(length);
        }
        is_ours
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);
    const MOMENT: Duration = Duration::from_millis(1);

    #[tokio::test]
    async fn a_paused_holder_and_paused_waiters_lose_their_places() {
        let (turns, runtime) = (Turns::default(), Handle::current());
        let holder = turns.take(MOMENT, &runtime).await;
        let mut waiters = [(); 3].map(|()| Box::pin(turns.take(HOUR, &runtime)));
        for waiter in &mut waiters {
            assert!(waiter.now_or_never().is_none());
        }

        let turn = turns.take(MOMENT, &runtime).await;
        assert!(turn.extend(HOUR) && !holder.extend(HOUR));

        drop(turn);
        for waiter in waiters {
            assert!(waiter.await.extend(HOUR));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_turn_is_not_taken_away_before_its_deadline() {
        let (turns, runtime) = (Turns::default(), Handle::current());
        let holder = turns.take(MOMENT, &runtime).await;
        holder.extend(HOUR);

        let waiter = timeout(100 * MOMENT, turns.take(MOMENT, &runtime));
        assert!(waiter.await.is_err());
    }
}
