//! Plays a scenario on simulated replicas, and shows the judge what happens.
//!
//! A history has two parts. During the *storm*, runs and actions follow the scenario. Once the last
//! action has ended, every run succeeds, and the job has two more due times to recover.

mod function;
mod operator;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::judge::Judge;
use super::manual::{Excuse, Promise};
use super::scenario::{Action, MAX_HOLD, Request, Scenario, Settings, Who};
use super::timeline::Kind;
use crate::LockManager;
use crate::request::key_only;
use crate::sim::jobs::{MINUTE, SECOND, set_clock};
use crate::sim::link::{Link, Server, now};
use crate::sim::search::Verdict;
use crate::sim::{self, APPLICATION, Process, age};
use crate::store::{Store, StoreError};

const JOB: &str = "job";

/// The longest time between two looks at the job's status.
const LOOK_INTERVAL: Duration = Duration::from_secs(30);

struct World {
    scenario: Scenario,
    server: Arc<Server>,
    judge: Mutex<Judge>,
    replicas: Mutex<Vec<Arc<Node>>>,
    /// The settings with which a new replica starts.
    settings: Mutex<Settings>,
    /// The index of the replica on which the latest run has started.
    runner: AtomicUsize,
    processes: AtomicUsize,
}

struct Node {
    process: Arc<Process>,
    locks: LockManager,
}

pub(super) fn play(seed: u64, scenario: Scenario) -> Verdict<Promise, Excuse> {
    sim::run(seed, async || {
        let world = Arc::new(World {
            server: Server::new(Process::new(0, 0.0)),
            judge: Mutex::new(Judge::new(scenario.is_lossy)),
            replicas: Mutex::default(),
            settings: Mutex::new(scenario.settings),
            runner: AtomicUsize::new(0),
            processes: AtomicUsize::new(1),
            scenario,
        });
        set_clock(&world.server.process, 0);
        world.server.process.spawn(world.clone().observe());
        sleep(SECOND).await;

        let replicas = (0..world.scenario.replicas).map(|index| world.start_replica(index));
        *world.replicas.lock().unwrap() = replicas.collect();
        for &(time, action) in &world.scenario.actions {
            world.act_after(time.saturating_sub(age()), action);
        }

        sleep(world.end_of_storm().saturating_sub(age())).await;
        while world.judge().has_unfinished_actions() {
            sleep(MINUTE).await;
        }

        // Leave time for the last run of the storm to end, and stop well away from a due time.
        sleep(2 * MAX_HOLD).await;
        let settings = world.settings();
        let last_due = settings.latest_due(age()) + 2 * settings.period;
        sleep((last_due + 2 * MINUTE).saturating_sub(age())).await;

        // The processes refer to the world, so the cycle has to be broken.
        world.replicas.lock().unwrap().clear();
        world.judge().conclude(last_due)
    })
}

impl World {
    fn judge(&self) -> MutexGuard<'_, Judge> {
        self.judge.lock().unwrap()
    }

    fn settings(&self) -> Settings {
        *self.settings.lock().unwrap()
    }

    fn end_of_storm(&self) -> Duration {
        self.scenario.settings.period * 15 / 4
    }

    /// Shows the judge the job's status after each change of its state, and also at intervals. The
    /// observer runs next to the store, so that no fault affects it.
    async fn observe(self: Arc<Self>) {
        let builder = LockManager::builder().store(self.server.locks.clone());
        let locks = builder.build().await.unwrap();
        let state = key_only("job@status", SECOND);

        let mut answered = self.server.answered.subscribe();
        let (mut seen, mut last_look) = (None, Duration::ZERO);
        loop {
            let _ = timeout(LOOK_INTERVAL, answered.changed()).await;
            let text = now(self.server.locks.result(state)).unwrap();
            if text != seen || age() >= last_look + LOOK_INTERVAL {
                (seen, last_look) = (text, age());
                let active = self.judge().active_run();
                let status = locks.job_status(JOB).await.unwrap();
                self.judge().saw(status, active);
            }
        }
    }

    fn start_process(&self) -> Arc<Node> {
        let process = Process::new(self.processes.fetch_add(1, Ordering::Relaxed), 0.000_01);
        set_clock(&process, 0);

        let loss = if self.scenario.is_lossy { 1.0 } else { 0.0 };
        let link = Link {
            server: self.server.clone(),
            lost: 0.02 * loss,
            late: 0.08 * loss,
            flaw: None,
            batches: None,
        };
        let builder = LockManager::builder().store(link);
        let builder = builder.owner(format!("process {}", process.name));
        let locks = process.enter(APPLICATION, || builder.build_lazy().unwrap());
        Arc::new(Node { process, locks })
    }

    fn start_replica(self: &Arc<Self>, index: usize) -> Arc<Node> {
        let (node, world) = (self.start_process(), self.clone());
        let (settings, locks) = (self.settings(), node.locks.clone());
        self.judge()
            .timeline
            .replica_started(node.process.name, settings);

        let function = move |run| world.clone().run(index, locks.clone(), run);
        let request = node.locks.lock(JOB).max_hold(MAX_HOLD);
        let job = request.schedule(settings.schedule(), function);
        node.process.spawn(job);
        node
    }

    fn act_after(self: &Arc<Self>, delay: Duration, action: Action) {
        let world = self.clone();
        self.judge().planned();
        tokio::spawn(async move {
            sleep(delay).await;
            world.judge().began(action);
            world.act(action).await;
            world.judge().ended(action);
        });
    }

    /// Carries out an action, and returns once its direct effect is over.
    async fn act(self: &Arc<Self>, action: Action) {
        match action {
            Action::Isolate(who, time) => {
                let process = &self.replica(who).1.process;
                self.record_fault(Some(process), time);
                self.server.isolate(process, time);
                sleep(time).await;
            }
            Action::Crash(who, time) => {
                let (index, node) = self.replica(who);
                self.record_fault(Some(&node.process), Duration::ZERO);
                self.end_process(&node);
                sleep(time).await;
                self.replace(index, &node);
            }
            Action::Freeze(who, time) => {
                let process = &self.replica(who).1.process;
                if !process.is_stopped() {
                    self.record_fault(Some(process), time);
                    process.freeze(time);
                }
                sleep(time).await;
            }
            Action::Restart(who, deadline) => {
                let (index, node) = self.replica(who);
                self.shut_down(&node, deadline).await;
                self.replace(index, &node);
            }
            Action::Outage(time) => {
                self.record_fault(None, time);
                self.server.cut(time);
                sleep(time).await;
            }
            Action::Reject(request, time) => self.reject(request, time).await,
            Action::Deploy(settings, overlap) => self.deploy(settings, overlap).await,
            _ => self.operate(action).await,
        }
    }

    /// Records a fault that affects `process`, or else all processes, for `time`.
    fn record_fault(&self, process: Option<&Arc<Process>>, time: Duration) {
        let (process, span) = (process.map(|it| it.name), age()..=age() + time);
        self.judge().timeline.record(Kind::Fault, process, span);
    }

    /// Shuts down the lock manager, and then ends the process.
    async fn shut_down(self: &Arc<Self>, node: &Node, deadline: Duration) {
        let world = self.clone();
        let shut_down = async move |locks: LockManager| {
            world.judge().shutting_down(deadline);
            locks.shutdown(deadline).await;
        };
        node.call(deadline + 10 * SECOND, shut_down).await;
        self.end_process(node);
    }

    fn end_process(&self, node: &Node) {
        node.process.crash();
        self.judge().timeline.replica_exited(node.process.name);
    }

    fn replica(&self, who: Who) -> (usize, Arc<Node>) {
        let index = match who {
            Who::Runner => self.runner.load(Ordering::Relaxed),
            Who::Replica(index) => index,
        };
        (index, self.replicas.lock().unwrap()[index].clone())
    }

    /// Starts a replica in the place of `old`, unless another action has already done so.
    fn replace(self: &Arc<Self>, index: usize, old: &Arc<Node>) {
        let place = &mut self.replicas.lock().unwrap()[index];
        if Arc::ptr_eq(place, old) {
            *place = self.start_replica(index);
        }
    }

    async fn reject(&self, request: Request, time: Duration) {
        let error = match request {
            Request::SaveOutcome => &self.server.save_error,
            Request::WriteState => &self.server.replace_error,
            Request::Read => &self.server.read_error,
        };
        self.record_fault(None, time);
        *error.lock().unwrap() = Some(StoreError::transient("the table is locked"));
        sleep(time).await;
        *error.lock().unwrap() = None;
    }

    async fn deploy(self: &Arc<Self>, settings: Settings, overlap: Duration) {
        *self.settings.lock().unwrap() = settings;
        for index in 0..self.scenario.replicas {
            let (_, old) = self.replica(Who::Replica(index));
            self.replace(index, &old);
            sleep(overlap).await;
            self.shut_down(&old, 10 * SECOND).await;
        }
    }
}

impl Node {
    /// Runs `work` in this process. Gives up after `time`, because the process may have crashed.
    async fn call<F>(&self, time: Duration, work: impl FnOnce(LockManager) -> F)
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let _ = timeout(time, self.process.spawn(work(self.locks.clone()))).await;
    }
}
