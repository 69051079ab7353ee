//! Runs the steps of a task or a function, and tells the judge what they see.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use serde::{Serialize, Serializer};
use tokio::time::{sleep, timeout};

use super::functions::Entry;
use super::judge::{Judge, Kind};
use super::program::{Ending, Function, Invocation, Level, Lookup, Moment, Step, Steps};
use super::world::{Activity, World, judge};
use super::{Call, Error, Returned, Scope, Value, builder, manual_locks, operator};
use crate::base::task;
use crate::manager::scope;
use crate::sim::here;
use crate::sim::threads::block_on;
use crate::store::Boxed;
use crate::{Lease, LockError, LockManager, finish_on_drop, track_replay};

/// How long the handler in a `finish_on_drop` future takes to commit the work of its calls.
const COMMIT_TIME: Duration = Duration::from_millis(20);

impl From<LockError> for Error {
    fn from(error: LockError) -> Error {
        Error::Lock(error)
    }
}

/// The payload of the panics that a program asks for.
pub(super) struct IntendedPanic;

impl Scope {
    /// Runs `steps` in a new task of this process, which inherits no locks.
    pub(super) fn spawn(&self, delay: Duration, steps: &Steps) {
        let mut scope = Scope {
            caller: None,
            is_lookup: false,
            finisher: None,
            handler: None,
            ..self.clone()
        };

        let (task, steps) = (Activity::begin(Kind::Task), steps.clone());
        drop(here().spawn(self.node.locks().scope(async move {
            let _task = task;
            sleep(delay).await;
            scope.began_in_shutdown = judge(|it| it.is_closing(here().name));
            scope.run(&steps).await;
        })));
    }

    pub(super) fn run<'a>(&'a self, steps: &'a [Step]) -> Boxed<'a, ()> {
        Box::pin(async move {
            for step in steps {
                self.step(step).await;
                judge(|it| it.works_for(self.caller));
            }
        })
    }

    async fn step(&self, step: &Step) {
        match step {
            Step::Sleep(time) => sleep(*time).await,
            Step::Effect => judge(|it| it.had_effect(self.caller)),
            Step::Call(invocation) => self.call(self.prepare(*invocation)).await,
            Step::Timeout(time, steps) => drop(timeout(*time, self.unprotected().run(steps)).await),
            Step::Join(left, right) => _ = join(self.run(left), self.run(right)).await,
            Step::FinishOnDrop(steps) => self.finish_on_drop(steps).await,
            Step::Spawn(steps) => self.spawn(Duration::ZERO, steps),
            Step::Move(time, invocation) => self.unprotected().move_call(*time, *invocation).await,
            Step::Interrupt(moment, invocation) => {
                self.unprotected().interrupt(*moment, *invocation).await;
            }
            Step::Blocking(steps) => {
                let work = self.blocking().run_apart(steps);
                drop(on_thread(|| block_on(work)).await);
            }
            Step::Guard(guard) => Box::pin(manual_locks::guard(self, guard)).await,
            Step::Resume(work) => Box::pin(manual_locks::resume(self, *work)).await,
            Step::Extend(time) => Box::pin(manual_locks::extend(self, *time)).await,
            Step::Operator(command, key) => {
                let key = key.fill(self.arguments);
                Box::pin(operator::run(self, *command, &key)).await;
            }
            Step::Shutdown(deadline, exits) => self.shut_down(*deadline, *exits).await,
        }
    }

    /// Returns a future for steps that distlock may keep running after their function has ended.
    fn run_apart(self, steps: &Steps) -> impl Future<Output = ()> + use<> {
        let (activity, steps) = (Activity::begin(Kind::Apart(self.caller)), steps.clone());
        async move {
            let _activity = activity;
            self.run(&steps).await;
        }
    }

    async fn finish_on_drop(&self, steps: &Steps) {
        let finisher = judge(Judge::finisher_began);
        let scope = Scope {
            finisher: Some(finisher),
            handler: Some(finisher),
            ..self.clone()
        };

        let work = scope.run_apart(steps);
        let handler = async move {
            let _transaction = Activity::begin(Kind::Transaction(finisher));
            work.await;

            if judge(|it| it.has_work_to_commit(finisher)) {
                sleep(COMMIT_TIME).await;
                judge(|it| it.committed(finisher));
            }
        };

        let _waiting = Activity::begin(Kind::Finisher(finisher));
        finish_on_drop(handler).await;
    }

    fn unprotected(&self) -> Scope {
        Scope {
            finisher: None,
            ..self.clone()
        }
    }

    fn blocking(&self) -> Scope {
        Scope {
            is_blocking: true,
            handler: None,
            ..self.unprotected()
        }
    }

    pub(super) fn prepare(&self, invocation: Invocation) -> Call {
        let function = &self.program.functions[invocation.function];
        judge(|it| it.called(self, function, invocation.ending))
    }

    /// Makes a call. Its result or panic only goes to the judge.
    pub(super) async fn call(&self, call: Call) {
        let (function, amount) = (call.function(), self.arguments.amount);
        match function.row.entry {
            _ if function.uses_builder => {
                observe(call, async { builder::call(call, amount).await }).await;
            }
            Entry::Async(entry) => observe(call, async { entry(call, amount).await }).await,
            Entry::Blocking(entry) => {
                let calling = observe(call, async move { entry(call, amount) });
                if self.is_blocking {
                    calling.await;
                } else {
                    let activity = Activity::begin(Kind::Apart(self.caller));
                    let work = || {
                        let _activity = activity;
                        block_on(calling);
                    };
                    drop(on_thread(work).await);
                }
            }
        }
    }

    async fn move_call(&self, time: Duration, invocation: Invocation) {
        let scope = Scope {
            handler: None,
            ..self.clone()
        };
        let call = scope.prepare(invocation);
        let mut calling = Box::pin(async move { scope.call(call).await });

        if timeout(time, &mut calling).await.is_err() {
            judge(|it| it.moved(call));
            drop(here().spawn(self.node.locks().scope(calling)));
        }
    }

    async fn interrupt(&self, moment: Moment, invocation: Invocation) {
        let call = self.prepare(invocation);
        let mut calling = Box::pin(self.call(call));

        let mut polls = 0;
        poll_fn(|cx| {
            let has_returned = calling.as_mut().poll(cx).is_ready();
            polls += 1;

            let is_due = match moment {
                Moment::AfterPolls(count) => polls >= count,
                Moment::Releasing => judge(|it| it.call(call).finished.is_some()),
            };
            if has_returned || is_due {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    async fn shut_down(&self, deadline: Duration, exits: bool) {
        judge(Judge::shutdown_began);
        join_all(self.node.managers.iter().map(|it| it.shutdown(deadline))).await;

        if exits {
            judge(|it| it.note(format_args!("the process exits")));
            here().crash();
            std::future::pending::<()>().await;
        }
    }
}

/// Awaits a call, and tells the judge how it ends.
async fn observe(call: Call, calling: impl Future<Output = Returned>) {
    let mut calling = pin!(AssertUnwindSafe(track_replay(calling)).catch_unwind());
    let _waiting = Activity::begin(Kind::Caller(call));

    match calling.as_mut().await {
        Ok((returned, is_replay)) => judge(|it| it.returned(call, &returned, is_replay)),
        Err(panic) => judge(|it| it.panicked(call, panic.is::<IntendedPanic>())),
    }
}

/// Runs `work` in `Lease::spawn_blocking`, or on an ordinary thread if the task holds no lock.
async fn on_thread(work: impl FnOnce() + Send + 'static) -> Result<(), LockError> {
    let world = World::current();
    let work = move || world.enter(work);
    if let Some(lease) = Lease::current() {
        return lease.spawn_blocking(work).await;
    }

    let (sender, finished) = tokio::sync::oneshot::channel::<()>();
    let locks = scope::scoped();
    task::spawn_blocking(Box::new(move || {
        let _sender = sender;
        scope::sync_scope(locks, work);
    }));
    drop(finished.await);
    Ok(())
}

/// The number isn't part of the request, so it mustn't change the fingerprint.
impl Serialize for Call {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_unit()
    }
}

impl Call {
    pub(super) fn function(self) -> Arc<Function> {
        judge(|it| it.call(self).function.clone())
    }

    pub(super) fn level(self, index: usize) -> Level {
        self.function().levels[index]
    }

    pub(super) fn keys(self, index: usize) -> Vec<String> {
        judge(|it| it.call(self).keys[index].clone())
    }

    pub(super) fn amount(self) -> usize {
        judge(|it| it.call(self).scope.arguments.amount)
    }

    pub(super) fn locks(self, index: usize) -> LockManager {
        let manager = self.level(index).manager();
        judge(|it| it.call(self).scope.node.managers[manager].clone())
    }

    pub(super) fn or_else(self, index: usize, error: LockError) -> Returned {
        judge(|it| it.fell_back(self, &error));
        if self.level(index).has_fallback {
            Ok(Value::Fallback(self.0))
        } else {
            Err(error.into())
        }
    }

    /// Looks for the effect of an earlier attempt on the key of the attribute at `index`.
    pub(super) fn recover(self, index: usize) -> Boxed<'static, Result<Option<Value>, Error>> {
        Box::pin(async move {
            let level = self.level(index);
            let lookup = judge(|it| it.begin_own_lookup(self, index, &crate::call::leases()));
            let _activity = Activity::begin(Kind::Lookup(self));
            sleep(level.lookup_time).await;

            match level.lookup {
                Lookup::Answers => {}
                Lookup::Fails => return Err(Error::Failed),
                Lookup::Panics => resume_unwind(Box::new(IntendedPanic)),
                Lookup::Calls(invocation) => {
                    let scope = Scope {
                        is_lookup: true,
                        ..judge(|it| it.call(self).inner_scope(self))
                    };
                    scope.call(scope.prepare(invocation)).await;
                }
            }

            let is_found = judge(|it| it.end_lookup(&lookup));
            Ok(is_found.then_some(Value::Recover(self.0)))
        })
    }

    pub(super) fn body(self) -> Boxed<'static, Returned> {
        Box::pin(async move {
            let function = self.function();
            let (scope, ending) = judge(|it| it.started(self, &crate::call::leases()));

            // The judge learns that the function has ended before its steps are dropped, and thereby
            // possibly moved to other tasks.
            let mut steps = pin!(scope.run(&function.steps));
            let _running = Activity::begin(Kind::Function(self));
            poll_fn(|cx| {
                judge(|it| it.polled(self));
                steps.as_mut().poll(cx)
            })
            .await;

            judge(|it| it.finished(self));
            match ending {
                Ending::Succeeds => Ok(Value::Function(self.0)),
                Ending::Fails => Err(Error::Failed),
                Ending::Declines => Err(Error::Declined),
                Ending::Panics => resume_unwind(Box::new(IntendedPanic)),
            }
        })
    }
}
