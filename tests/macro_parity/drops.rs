//! Tests that arguments are dropped in the same order as without the attribute, and before the lock
//! is released.

// Allow these lints, because the functions in this file exist only to show when their parameters
// are dropped.
#![allow(
    unused_variables,
    unused_assignments,
    clippy::pedantic,
    clippy::toplevel_ref_arg
)]

use std::cell::RefCell;

use distlock::store::{
    Acquired, Answer, Boxed, Lock, Released, Renewed, Store, StoreError, Unsupported,
};
use distlock::{LockError, LockManager, MemoryStore, distributed_lock};

use crate::block_on;

thread_local! {
    /// The events on this test's thread, in order.
    static EVENTS: RefCell<Vec<&'static str>> = const { RefCell::new(Vec::new()) };
}

fn happens(event: &'static str) {
    EVENTS.with_borrow_mut(|events| events.push(event));
}

fn events() -> Vec<&'static str> {
    EVENTS.take()
}

/// Records an event when it is dropped.
struct Loud(&'static str);

impl Drop for Loud {
    fn drop(&mut self) {
        happens(self.0);
    }
}

impl Loud {
    fn len(&self) -> Result<usize, LockError> {
        Ok(self.0.len())
    }
}

/// A store that records an event when a release is sent.
#[derive(Debug, Default)]
struct Told {
    memory: MemoryStore,
}

impl Store for Told {
    harness::forward_store!(memory: acquire, renew, check, connect, capabilities, usable_capabilities);

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        happens("released");
        self.memory.release(locks, answer)
    }
}

impl Loud {
    async fn plain_by_value(
        self,
        _: Loud,
        (a, _): (Loud, Loud),
        mut b: Loud,
        _c: Loud,
    ) -> Result<usize, LockError> {
        let _local = Loud("local");
        b.0 = "b";
        a.len()
    }

    #[distributed_lock(key = "k", global)]
    async fn by_value(
        self,
        _: Loud,
        (a, _): (Loud, Loud),
        mut b: Loud,
        _c: Loud,
    ) -> Result<usize, LockError> {
        let _local = Loud("local");
        b.0 = "b";
        a.len()
    }

    async fn plain_by_mutable_value(mut self, unused: Loud) -> Result<usize, LockError> {
        self.0 = "self";
        // The Rust edition determines when this temporary is dropped.
        Loud("temporary").len()
    }

    #[distributed_lock(key = "k", global)]
    async fn by_mutable_value(mut self, unused: Loud) -> Result<usize, LockError> {
        self.0 = "self";
        // The Rust edition determines when this temporary is dropped.
        Loud("temporary").len()
    }
}

async fn plain_moved(
    a: Loud,
    b: Loud,
    ref c: Loud,
    pair @ (_, _): (Loud, Loud),
) -> Result<usize, LockError> {
    drop(b);
    let moved = pair.1;
    if a.0 == "a" {
        return moved.len();
    }
    c.len()
}

#[distributed_lock(key = "k:{a.0}")]
async fn moved(
    a: Loud,
    b: Loud,
    ref c: Loud,
    pair @ (_, _): (Loud, Loud),
) -> Result<usize, LockError> {
    drop(b);
    let moved = pair.1;
    if a.0 == "a" {
        return moved.len();
    }
    c.len()
}

#[distlock::once(key = "k:{a.0}", skip(a, b, c, pair), idempotent = "24h")]
async fn moved_once(
    a: Loud,
    b: Loud,
    ref c: Loud,
    pair @ (_, _): (Loud, Loud),
) -> Result<usize, LockError> {
    drop(b);
    let moved = pair.1;
    if a.0 == "a" {
        return moved.len();
    }
    c.len()
}

async fn plain_failing(a: Loud, _: Loud) -> Result<usize, LockError> {
    let failed: Result<usize, LockError> = Err(LockError::NotInstalled);
    failed?;
    a.len()
}

#[distributed_lock(key = "k", global)]
async fn failing(a: Loud, _: Loud) -> Result<usize, LockError> {
    let failed: Result<usize, LockError> = Err(LockError::NotInstalled);
    failed?;
    a.len()
}

/// Checks that both calls drop their values in the same order, and that the release comes last.
fn same<R>(plain: impl Future<Output = R>, locked: impl Future<Output = R>) {
    block_on(async {
        let manager = LockManager::builder()
            .store(Told::default())
            .build()
            .await
            .unwrap();
        plain.await;
        let mut expected = events();
        expected.push("released");
        manager.scope(locked).await;
        assert_eq!(events(), expected);
    });
}

#[test]
fn arguments_are_dropped_in_the_usual_order_before_the_lock_is_released() {
    let loud = Loud;
    let pair = || (loud("pair.0"), loud("pair.1"));
    same(
        loud("self").plain_by_value(loud("_"), pair(), loud("mut"), loud("_c")),
        loud("self").by_value(loud("_"), pair(), loud("mut"), loud("_c")),
    );
    same(
        loud("s").plain_by_mutable_value(loud("unused")),
        loud("s").by_mutable_value(loud("unused")),
    );
    for a in ["a", "other"] {
        same(
            plain_moved(loud(a), loud("b"), loud("c"), pair()),
            moved(loud(a), loud("b"), loud("c"), pair()),
        );
        same(
            plain_moved(loud(a), loud("b"), loud("c"), pair()),
            moved_once(loud(a), loud("b"), loud("c"), pair()),
        );
    }
    same(
        plain_failing(loud("a"), loud("_")),
        failing(loud("a"), loud("_")),
    );
}
