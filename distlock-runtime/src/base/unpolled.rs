//! Detects futures that have been woken, but that their owner doesn't poll.
//!
//! A timeout can't tell such a future from one that is waiting for a slow server. Its waker can.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use tokio::time::Instant;

use super::sync::Mutex;

/// When each of a group of futures was woken, along with an address that makes the entry unique.
#[derive(Clone, Default)]
pub(crate) struct Unpolled(Arc<Mutex<BTreeSet<(Instant, usize)>>>);

/// The waker of one future.
struct Watcher {
    group: Unpolled,
    state: Mutex<State>,
    task: AtomicWaker,
}

#[derive(Clone, Copy)]
enum State {
    Waiting,
    Woken(Instant),
    /// The future has finished or was dropped, although something may still have its waker.
    Gone,
}

impl Unpolled {
    /// Returns the longest time for which a future in the group has been waiting to be polled.
    pub(crate) fn longest(&self) -> Duration {
        let first = self.0.lock().first().copied();
        first.map_or(Duration::ZERO, |(woken, _)| woken.elapsed())
    }

    /// Awaits `future` as a member of the group.
    pub(crate) async fn watch<F: Future>(&self, mut future: Pin<&mut F>) -> F::Output {
        let member = Member(Arc::new(Watcher {
            group: self.clone(),
            state: Mutex::new(State::Waiting),
            task: AtomicWaker::new(),
        }));
        let waker = Waker::from(member.0.clone());

        poll_fn(|cx| {
            member.0.task.register(cx.waker());
            member.0.reset(State::Waiting);
            future.as_mut().poll(&mut Context::from_waker(&waker))
        })
        .await
    }
}

impl Watcher {
    fn entry(&self, woken: Instant) -> (Instant, usize) {
        (woken, std::ptr::from_ref(self).addr())
    }

    fn reset(&self, new: State) {
        let mut state = self.state.lock();
        if let State::Woken(woken) = std::mem::replace(&mut *state, new) {
            self.group.0.lock().remove(&self.entry(woken));
        }
    }
}

impl Wake for Watcher {
    fn wake(self: Arc<Self>) {
        let mut state = self.state.lock();
        if let State::Waiting = *state {
            let now = Instant::now();
            *state = State::Woken(now);
            self.group.0.lock().insert(self.entry(now));
        }

        drop(state);
        self.task.wake();
    }
}

/// Removes a future from its group when it is dropped.
struct Member(Arc<Watcher>);

impl Drop for Member {
    fn drop(&mut self) {
        self.0.reset(State::Gone);
    }
}
