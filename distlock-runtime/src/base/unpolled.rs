//! Detects futures that have been woken, but that their owner doesn't poll.
//!
//! A timeout can't tell such a future from one that is waiting for a slow server. Its waker can.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use futures_util::FutureExt;
use futures_util::task::AtomicWaker;

use super::sync::Mutex;

/// A group of futures.
#[derive(Clone, Default)]
pub(crate) struct Unpolled(Arc<Mutex<Group>>);

#[derive(Default)]
struct Group {
    now: Moment,
    /// How many of the futures that were woken at each moment haven't been polled since, in the
    /// order of the moments. No count is zero.
    woken: Vec<(Moment, usize)>,
}

/// A point in the order of a group's wake-ups.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(u64);

/// The waker of one future.
struct Watcher {
    group: Unpolled,
    state: Mutex<State>,
    task: AtomicWaker,
}

#[derive(Clone, Copy)]
enum State {
    Waiting,
    Woken(Moment),
    /// No future is pending, although something may still have the waker of an earlier one.
    Idle,
}

/// A place in the group, for one future at a time.
pub(crate) struct Member(Arc<Watcher>);

impl Unpolled {
    /// Returns a moment that is after all wake-ups so far.
    pub(crate) fn now(&self) -> Moment {
        let mut group = self.0.lock();
        group.now.0 += 1;
        group.now
    }

    /// Returns whether a future was woken before `moment`, and still hasn't been polled.
    pub(crate) fn any_since(&self, moment: Moment) -> bool {
        let group = self.0.lock();
        group
            .woken
            .first()
            .is_some_and(|(woken, _)| *woken < moment)
    }

    pub(crate) fn join(&self) -> Member {
        Member(Arc::new(Watcher {
            group: self.clone(),
            state: Mutex::new(State::Idle),
            task: AtomicWaker::new(),
        }))
    }
}

impl Member {
    pub(crate) fn watch<F: Future + Unpin>(
        &self,
        mut future: F,
    ) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| self.poll(cx, |cx| future.poll_unpin(cx)))
    }

    /// Calls `poll` with a waker that records when it is woken.
    pub(crate) fn poll<T>(
        &self,
        cx: &Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        self.0.task.register(cx.waker());
        self.0.reset(State::Waiting);

        let polled = poll(&mut Context::from_waker(&Waker::from(self.0.clone())));
        if polled.is_ready() {
            self.0.reset(State::Idle);
        }
        polled
    }
}

impl Watcher {
    fn reset(&self, new: State) {
        let mut state = self.state.lock();
        if let State::Woken(woken) = std::mem::replace(&mut *state, new) {
            let mut group = self.group.0.lock();
            let index = group.woken.partition_point(|(moment, _)| *moment < woken);
            match group.woken.get_mut(index) {
                Some((_, 1)) => _ = group.woken.remove(index),
                Some((_, count)) => *count -= 1,
                None => {}
            }
        }
    }
}

impl Wake for Watcher {
    fn wake(self: Arc<Self>) {
        let mut state = self.state.lock();
        if let State::Waiting = *state {
            let mut group = self.group.0.lock();
            let now = group.now;
            match group.woken.last_mut() {
                Some((moment, count)) if *moment == now => *count += 1,
                _ => group.woken.push((now, 1)),
            }
            *state = State::Woken(now);
        }

        drop(state);
        self.task.wake();
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.0.reset(State::Idle);
    }
}
