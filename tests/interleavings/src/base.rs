//! Stubs for the runtime's `base` layer.

pub(crate) mod sync {
    use std::cell::Cell;
    use std::future::poll_fn;
    use std::ops::{Deref, DerefMut};
    use std::task::Poll;

    pub(crate) use loom::sync::atomic;

    use self::atomic::{AtomicUsize, Ordering};

    thread_local! {
        /// How many mutexes are locked. All of a model's threads share this count, because loom runs
        /// them on one OS thread.
        static LOCKED: Cell<usize> = const { Cell::new(0) };
    }

    pub(crate) fn is_any_mutex_locked() -> bool {
        LOCKED.get() > 0
    }

    /// A wrapper around loom's mutex. Loom may switch threads just before each call to `lock`.
    #[derive(Default)]
    pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

    impl<T> Mutex<T> {
        pub(crate) fn new(value: T) -> Mutex<T> {
            Mutex(loom::sync::Mutex::new(value))
        }

        pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
            let guard = self.0.lock().unwrap();
            LOCKED.set(LOCKED.get() + 1);
            MutexGuard(guard)
        }
    }

    pub(crate) struct MutexGuard<'a, T>(loom::sync::MutexGuard<'a, T>);

    impl<T> Deref for MutexGuard<'_, T> {
        type Target = T;

        fn deref(&self) -> &T {
            &self.0
        }
    }

    impl<T> DerefMut for MutexGuard<'_, T> {
        fn deref_mut(&mut self) -> &mut T {
            &mut self.0
        }
    }

    impl<T> Drop for MutexGuard<'_, T> {
        fn drop(&mut self) {
            LOCKED.set(LOCKED.get() - 1);
        }
    }

    /// A stub for Tokio's `Notify`. Like the real one, it counts the calls to `notify_waiters`. It
    /// doesn't wake any task, so a test has to poll again.
    #[derive(Default)]
    pub(crate) struct Notify(AtomicUsize);

    impl Notify {
        pub(crate) fn notify_waiters(&self) {
            self.0.fetch_add(1, Ordering::Release);
        }
    }

    /// Waits until `check` returns a value. `check` runs again only after a notification.
    pub(crate) async fn when<T>(changed: &Notify, check: impl Fn() -> Option<T>) -> T {
        let notifications = || changed.0.load(Ordering::Acquire);
        loop {
            let seen = notifications();
            if let Some(value) = check() {
                return value;
            }

            let notified = poll_fn(|_| {
                if notifications() == seen {
                    Poll::Pending
                } else {
                    Poll::Ready(())
                }
            });
            notified.await;
        }
    }
}

pub(crate) mod erased {
    use std::cell::RefCell;
    use std::future::{Pending, pending};

    use futures_util::future::BoxFuture;

    thread_local! {
        /// The tasks that the socket has tried to spawn.
        pub(crate) static TASKS: RefCell<Vec<BoxFuture<'static, ()>>> = RefCell::default();
    }

    /// Stores a task in [`TASKS`], so that the loom model polls the task and Tokio doesn't.
    pub(crate) fn boxed(task: impl Future<Output = ()> + Send + 'static) -> Pending<()> {
        TASKS.with_borrow_mut(|tasks| tasks.push(Box::pin(task)));
        pending()
    }
}

pub(crate) mod clock {
    use std::time::Duration;

    pub(crate) const MAX_TIMER: Duration = Duration::from_secs(60);

    #[derive(Clone, Copy, Debug, PartialEq)]
    pub(crate) struct Time(u64);

    impl Time {
        pub(crate) const FAR_FUTURE: Time = Time(u64::MAX);

        pub(crate) const fn from_nanos(nanos: u64) -> Time {
            Time(nanos)
        }

        pub(crate) const fn as_nanos(self) -> u64 {
            self.0
        }
    }
}
