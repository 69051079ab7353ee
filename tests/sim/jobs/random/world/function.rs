//! The job's function, and the locked functions that it calls.

use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::time::sleep;

use super::World;
use crate::sim::jobs::random::scenario::{Batch, Ending, Work};
use crate::sim::jobs::{MINUTE, SECOND, since_beginning};
use crate::sim::{age, facade, here};
use crate::{JobRun, LockError, LockManager};

/// The number of items in a batch, and the time that each one takes.
const ITEMS: u32 = 16;
const ITEM_TIME: Duration = Duration::from_secs(3);

/// How a batch has ended.
enum Progress {
    Finished,
    /// The run was told to stop, and has left out some items.
    Stopped,
}

impl World {
    /// The job's function.
    pub(super) async fn run(
        self: Arc<Self>,
        replica: usize,
        locks: LockManager,
        run: JobRun,
    ) -> Result<(), &'static str> {
        let number = self.judge().started(&run, since_beginning(run.due), here());
        let planned = self.scenario.runs.get(number);
        let planned = planned.filter(|_| age() < self.end_of_storm());
        let Work {
            time,
            ending,
            actions,
        } = planned.cloned().unwrap_or_default();

        self.runner.store(replica, Ordering::Relaxed);
        for (delay, action) in actions {
            self.act_after(delay, action);
        }

        let _guard = RunGuard {
            world: &self,
            number,
            ending,
        };
        let end = match ending {
            Ending::Hangs | Ending::HangsAndPanics => Duration::MAX,
            _ => age() + time,
        };

        if let Some(batch) = self.scenario.batch {
            let items = locks.scope(self.run_batch(batch, &locks, &run, number));
            let steps = self.take_steps(number, Duration::MAX);
            if let Either::Left((Progress::Stopped, _)) = select(pin!(items), pin!(steps)).await {
                return Ok(());
            }
        }
        self.take_steps(number, end).await;

        self.judge().returned(number, ending == Ending::Succeeds);
        match ending {
            Ending::Succeeds => Ok(()),
            Ending::Panics => panic_quietly(),
            _ => Err("the run has failed"),
        }
    }

    async fn take_steps(&self, number: usize, end: Duration) {
        while age() < end {
            sleep(SECOND).await;
            self.judge().stepped(number);
        }
    }

    async fn run_batch(
        self: &Arc<Self>,
        batch: Batch,
        locks: &LockManager,
        run: &JobRun,
        number: usize,
    ) -> Progress {
        let items = self.process_items(batch, run, number);
        if batch != Batch::Nested {
            return items.await;
        }

        let ledger = locks.lock("ledger").wait(MINUTE);
        let locked = ledger.run(async { Ok::<_, LockError>(items.await) });
        locked.await.unwrap_or(Progress::Finished)
    }

    async fn process_items(
        self: &Arc<Self>,
        batch: Batch,
        run: &JobRun,
        number: usize,
    ) -> Progress {
        let due = u64::try_from(since_beginning(run.due).as_millis()).unwrap();
        let is_direct = batch != Batch::Nested;

        let mut progress = Progress::Finished;
        for item in 0..ITEMS {
            if batch == Batch::ChecksLease && run.lease.is_stopping() {
                self.judge().told_to_stop(number);
                return Progress::Stopped;
            }

            if let Err(LockError::ShuttingDown) = process(self.clone(), due, item).await {
                self.judge().item_refused(number, is_direct);
                progress = Progress::Stopped;
            }
        }
        progress
    }
}

#[distlock::once(key = "item:<due>:<item>", idempotent = "7days", skip(world), crate = facade)]
async fn process(world: Arc<World>, due: u64, item: u32) -> Result<(), LockError> {
    if world.scenario.batch != Some(Batch::Nested) {
        world.judge().item_started();
    }
    sleep(ITEM_TIME).await;
    Ok(())
}

/// Tells the judge when a run's future is dropped.
struct RunGuard<'a> {
    world: &'a World,
    number: usize,
    ending: Ending,
}

impl Drop for RunGuard<'_> {
    fn drop(&mut self) {
        let is_judged = self.world.judge().dropped(self.number);
        if is_judged && self.ending == Ending::HangsAndPanics {
            panic_quietly();
        }
    }
}

/// Panics without printing a message.
fn panic_quietly() -> ! {
    resume_unwind(Box::new("the run has panicked"))
}
