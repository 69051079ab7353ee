//! Injects one fault at one step of a recipe:
//!
//! 1. A child process, the *holder*, makes a call. A proxy holds back one of its statements, or the
//!    reply to it. The mock providers live in the database, so their requests count too.
//! 2. The fault happens.
//! 3. This process, the *rival*, makes its own call, until it finishes or waits for a row lock.
//! 4. The proxy lets the holder continue, and both calls finish.
//! 5. The holder's client retries, and the invariant is checked.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::StreamExt;
use futures_util::future::{LocalBoxFuture, maybe_done};
use harness::eventually::eventually;
use harness::postgres::Database;
use harness::process::Child;
use harness::proxy::{Proxy, Trip, Way};

use crate::replica::{Replica, locks, reset};
use crate::store::Store;

/// How long the lock holder is gone after a pause or a crash. This is longer than every recipe's
/// `ttl` and `settle`.
const ABSENCE_SECONDS: i64 = 600;

pub(crate) type Call = fn() -> LocalBoxFuture<'static, anyhow::Result<()>>;

#[derive(Clone, Copy)]
pub(crate) struct Scenario {
    /// The SQL that creates and fills the tables.
    pub(crate) setup: &'static [&'static str],
    pub(crate) holder: Call,
    pub(crate) rival: Call,
    pub(crate) retry: Option<Call>,
    /// A query that describes the final state.
    pub(crate) state: &'static str,
    /// What the `state` query returns if all work was done exactly once.
    pub(crate) expected: &'static str,
    /// Whether a dropped call keeps its lock and runs to completion. If so, the competing call can
    /// only run afterwards.
    pub(crate) finishes_on_drop: bool,
    /// If set, the lock holder resumes after the competing call has run this many statements.
    pub(crate) rival_stops_after: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// No fault is injected, so the two competing calls run one after the other.
    Nothing,
    Disconnect,
    /// The lock holder is paused until its lease expires in the store. Its own clock doesn't show
    /// the expiry, so it keeps working when it resumes.
    Pause,
    Crash,
    LostWrites,
    TwoStores,
}

/// The point at which a fault is injected: the zero-based index of a statement, and whether the
/// proxy holds back its request or its reply.
#[derive(Clone, Copy, Debug)]
struct Step(u32, Way);

struct Stage {
    name: &'static str,
    scenario: Scenario,
    store: Store,
    database: Database,
}

/// Tries each fault at each step, and returns the faults that break the invariant.
pub(crate) async fn breaking_faults(name: &'static str, store: Store) -> Vec<Fault> {
    use Fault::{Crash, Disconnect, LostWrites, Nothing, Pause, TwoStores};

    let stage = Stage {
        name,
        scenario: crate::find_scenario(name),
        store,
        database: Database::create().await,
    };
    let count = stage.count_statements().await;

    let mut breaking = Vec::new();
    for fault in [Nothing, Disconnect, Pause, Crash, LostWrites, TwoStores] {
        for step in steps(fault, count) {
            let outcome = stage.run(fault, step).await;
            let found = outcome.unwrap_or_else(|error| format!("{error:#}"));
            if found != stage.scenario.expected {
                println!(
                    "{fault:?} at {step:?}: `{found}` instead of `{}`",
                    stage.scenario.expected
                );
                breaking.push(fault);
                break;
            }
        }
    }
    breaking
}

/// Returns the points at which to inject a fault. Later statements come first, because flaws tend
/// to show up there.
fn steps(fault: Fault, statements: u32) -> Vec<Step> {
    let mut steps = vec![Step(statements - 1, Way::Replies)];
    if fault != Fault::Nothing {
        steps.extend(
            (0..statements)
                .rev()
                .map(|number| Step(number, Way::Requests)),
        );
    }

    // Holding back a reply normally has the same effect as holding back the next request, so most
    // faults only need to be tried on requests. A disconnect is tried on replies too, because the
    // cancelled call may never send its next request.
    if fault == Fault::Disconnect {
        steps.extend((0..statements - 1).map(|number| Step(number, Way::Replies)));
    }
    steps
}

impl Stage {
    async fn count_statements(&self) -> u32 {
        let count = Arc::new(AtomicU32::new(0));
        let counter = count.clone();
        let count_and_pass = move |data: &[u8]| {
            counter.fetch_add(is_statement(data).into(), Ordering::SeqCst);
            false
        };

        let gate = self.database.proxy().await;
        gate.arm_when(count_and_pass, 0, Trip::Reset);
        let holder = self.start_holder(&gate).await;
        holder.event("returned").await;
        count.load(Ordering::SeqCst)
    }

    /// Runs the scenario with one fault at one statement, and returns the final state.
    async fn run(&self, fault: Fault, Step(number, way): Step) -> anyhow::Result<String> {
        let gate = self.database.proxy().await;
        gate.arm_when(is_statement, number, Trip::Hold(way));
        let holder = self.start_holder(&gate).await;
        gate.tripped(1).await;
        self.inject(fault, &holder, &gate).await;

        let rival_gate = self.database.proxy().await;
        let prefix = if fault == Fault::TwoStores {
            "second"
        } else {
            "first"
        };
        let rival = Replica::connect(&self.store.url(prefix), &rival_gate.url(), "rival").await;
        let mut call = pin!(maybe_done(rival.call(self.scenario.rival)));

        let is_locked = fault == Fault::Nothing
            || (fault == Fault::Disconnect && self.scenario.finishes_on_drop);
        if is_locked {
            assert!(
                fault == Fault::Nothing || locks().list("").next().await.is_some(),
                "the dropped call has released its lock"
            );
        } else {
            tokio::select! {
                biased;
                () = self.until_rival_waits(&rival_gate) => {}
                () = &mut call => {}
            }
        }

        // If the competing call has started, keep polling it while the lock holder resumes, because
        // the holder may be waiting for that call's row locks.
        let resume = async {
            let ended = finish_holder(fault, &holder, &gate).await;
            rival_gate.pass();
            ended
        };
        if is_locked {
            resume.await?;
        } else {
            tokio::join!(resume, &mut call).0?;
        }
        call.as_mut().await;

        // A fault may make a call fail, but then the retry must succeed.
        if call.take_output().unwrap().is_err() {
            rival.call(self.scenario.rival).await?;
        }
        if let Some(retry) = self.scenario.retry {
            rival.call(retry).await?;
        }
        rival.close().await;

        let rows = self.database.query(self.scenario.state).await;
        let values: Vec<_> = rows.into_iter().flatten().flatten().collect();
        Ok(values.join(" "))
    }

    /// Resets the data and the store, and starts the holder's call.
    async fn start_holder(&self, gate: &Proxy) -> Child {
        self.store.erase().await;
        self.database.run(&reset(self.scenario.setup)).await;

        Child::spawn(self.name, &[&self.store.url("first"), &gate.url()]).await
    }

    async fn inject(&self, fault: Fault, holder: &Child, gate: &Proxy) {
        match fault {
            Fault::Disconnect => {
                holder.say("drop");
                holder.event("dropped").await;
            }
            Fault::Pause => {
                holder.stop();
                self.let_time_pass().await;
            }
            Fault::Crash => {
                holder.kill();
                gate.reset();
                self.let_time_pass().await;
            }
            Fault::LostWrites => {
                // Pause the lock holder before erasing the store. Otherwise, on a slow machine, the
                // holder would have time to rewrite the in-progress marker of its at-most-once
                // call.
                holder.stop();
                self.store.erase().await;
            }
            Fault::Nothing | Fault::TwoStores => {}
        }
    }

    async fn let_time_pass(&self) {
        self.store.advance(ABSENCE_SECONDS);
        self.database
            .run(&format!("UPDATE clock SET now = now + {ABSENCE_SECONDS}"))
            .await;
    }

    async fn until_rival_waits(&self, rival_gate: &Proxy) {
        const BLOCKED: &str = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";

        if let Some(count) = self.scenario.rival_stops_after {
            rival_gate.arm_when(is_statement, count, Trip::Hold(Way::Requests));
            rival_gate.tripped(1).await;
        } else {
            let is_blocked = async || !self.database.query(BLOCKED).await.is_empty();
            eventually("the rival to finish or block", is_blocked).await;
        }
    }
}

async fn finish_holder(fault: Fault, holder: &Child, gate: &Proxy) -> anyhow::Result<()> {
    if fault == Fault::Crash {
        return Ok(());
    }

    gate.pass();
    holder.cont();
    if fault != Fault::Disconnect {
        holder.event("returned").await;
    }

    holder.say("close");
    let has_leaked: bool = holder.event("closed").await.parse()?;
    anyhow::ensure!(!has_leaked, "the pool has an open transaction");
    Ok(())
}

/// Recognizes PostgreSQL's `Bind` and `Query` messages, which run a statement.
fn is_statement(request: &[u8]) -> bool {
    matches!(request, [b'B' | b'Q', ..])
}
