//! The tests that run on every store. Each test is an `async fn(&Context)`, and is listed in its
//! module with the capabilities that it needs.
//!
//! A slow machine may slow a test down, but must never fail it. Tests therefore force expiry, wait
//! for events, and assert only on ordering, counts and lower bounds. They don't need to check that
//! their locks are released at the end, because the runner does that.
//!
//! A test that has to race a real clock lists the `Clock` capability, which moves it to the long
//! suite.

#![allow(clippy::wildcard_imports, reason = "the tests share these imports")]

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::time::{Duration, Instant};

use distlock::{Lease, LockError, LockManager, LockRequest, LostReason, OnLost, distributed_lock};
use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, join_all};
use tokio::sync::{Barrier, oneshot};
use tokio::task::yield_now;
use tokio::time::sleep;

use crate::call::Mode::{self, Permits, Plain, Read, Write};
use crate::call::{
    Body, Call, Outcome, Work, hold, lost, pay, poll_until, refused, returns, start, under,
    wait_or_retry, waiter,
};
use crate::context::{Context, GATE_TTL, LONG, SHORT_TTL, TTL, until};
use crate::fixture::{Capability, Entry, Outage};
use crate::spy::Fault;

pub(crate) struct Test {
    pub(crate) path: &'static str,
    pub(crate) needs: &'static [Capability],
    pub(crate) run: fn(&Context) -> LocalBoxFuture<'_, ()>,
}

/// Registers a module's tests. If a test is missing from the list, the compiler reports it as dead
/// code.
macro_rules! tests {
    ($($test:ident $(($($need:ident),+))?),+ $(,)?) => {
        pub(super) const TESTS: &[Test] = &[$(Test {
            path: concat!(module_path!(), "::", stringify!($test)),
            needs: &[$($(Capability::$need),+)?],
            run: |cx| Box::pin($test(cx)),
        }),+];
    };
}

mod store;
mod renewal;
mod loss;
mod release;
mod cancel;
mod exclusion;
mod queue;
mod crowds;
mod shared;
mod fairness;
mod multi_key;
mod nesting;
mod reentrancy;
mod fencing;
mod idempotent;
mod late_results;
mod late;
mod paused;
mod at_most_once;
mod doubts;
mod unmarked_calls;
mod recovery;
mod on_drop;
mod runtimes;
mod blocking;
mod outages;
mod silence;
mod names;
mod needs;
mod bystanders;
mod status;
mod revoke;
mod tickets;
mod aging;
mod idle;
pub(crate) mod leader;
mod standby;
pub(crate) mod jobs;
#[cfg(feature = "all-stores")]
mod command;

pub(crate) fn all() -> impl Iterator<Item = &'static Test> {
    [
        store::TESTS,
        renewal::TESTS,
        loss::TESTS,
        release::TESTS,
        cancel::TESTS,
        exclusion::TESTS,
        queue::TESTS,
        crowds::TESTS,
        shared::TESTS,
        fairness::TESTS,
        multi_key::TESTS,
        nesting::TESTS,
        reentrancy::TESTS,
        fencing::TESTS,
        idempotent::TESTS,
        late_results::TESTS,
        late::TESTS,
        paused::TESTS,
        at_most_once::TESTS,
        doubts::TESTS,
        unmarked_calls::TESTS,
        recovery::TESTS,
        on_drop::TESTS,
        runtimes::TESTS,
        blocking::TESTS,
        outages::TESTS,
        silence::TESTS,
        names::TESTS,
        needs::TESTS,
        bystanders::TESTS,
        status::TESTS,
        revoke::TESTS,
        tickets::TESTS,
        aging::TESTS,
        idle::TESTS,
        leader::TESTS,
        standby::TESTS,
        jobs::TESTS,
        #[cfg(feature = "all-stores")]
        command::TESTS,
    ]
    .into_iter()
    .flatten()
}
