//! Runs one program on simulated processes, and injects its faults.

use std::cell::{Cell, RefCell};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Once, PoisonError};
use std::time::Duration;

use tokio::time::sleep;

use super::Node;
use super::Scope;
use super::judge::{Judge, Kind};
use super::program::{Arguments, Ending, Fault, Invocation, PROCESSES, Program, Step, TTL};
use crate::LockManager;
use crate::sim::link::{Flaw, Link, Server};
use crate::sim::search::Verdict;
use crate::sim::{self, APPLICATION, Process, age, beside, tokens};
use crate::store::StoreError;

/// The maximum fraction by which a clock runs fast or slow. Two clocks can therefore drift apart by
/// up to 0.8%, which is within the 1% that a lease allows for clock drift.
const SKEW: f64 = 0.004;

/// How long the tasks, or one round of retries, may take. No program waits that long.
const MAX_PHASE: Duration = Duration::from_hours(4);

thread_local! {
    static WORLD: RefCell<Option<Arc<World>>> = const { RefCell::new(None) };
    /// Whether any code on this thread has panicked. Tokio and the watchdog catch such panics.
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// The state that all threads of one history share.
pub(super) struct World {
    judge: Mutex<Judge>,
}

/// Calls `look` with the judge of the current history.
pub(super) fn judge<T>(look: impl FnOnce(&mut Judge) -> T) -> T {
    World::current().judge(look)
}

impl World {
    pub(super) fn judge<T>(&self, look: impl FnOnce(&mut Judge) -> T) -> T {
        let mut judge = self.judge.lock().unwrap_or_else(PoisonError::into_inner);
        judge.notice_crashes();
        look(&mut judge)
    }

    pub(super) fn current() -> Arc<World> {
        WORLD.with_borrow(Clone::clone).unwrap()
    }

    /// Lets `work`, which runs on a new thread, find this world.
    pub(super) fn enter(self: Arc<Self>, work: impl FnOnce()) {
        WORLD.set(Some(self));
        work();
    }
}

/// Runs `program` and judges its history. `seed` determines the order of tasks and messages.
pub(super) fn run(program: &Arc<Program>, seed: u64, flaw: Option<Flaw>) -> Verdict {
    watch_for_panics();
    let verdict = sim::run(seed, || {
        let server = Server::new(Process::new(9, SKEW));
        let judge = Mutex::new(Judge::new(server.clone()));
        WORLD.set(Some(Arc::new(World { judge })));

        let observer = Process::new(8, 0.0);
        observer.enter(APPLICATION, || beside(play(program.clone(), server, flaw)))
    });

    // The judge's records refer to the world, so the cycle has to be broken.
    judge(Judge::clear);
    WORLD.set(None);
    verdict
}

async fn play(program: Arc<Program>, server: Arc<Server>, flaw: Option<Flaw>) -> Verdict {
    (server.carries_marks).store(!program.has_separate_marks, Ordering::Relaxed);
    let loss = if program.is_lossy { 1.0 } else { 0.0 };
    let link = |loss: f64| Link {
        server: server.clone(),
        lost: 0.03 * loss,
        late: 0.08 * loss,
        flaw,
        batches: program.has_batches.then(Arc::default),
    };

    let mut scopes = Vec::new();
    for name in 0..PROCESSES {
        scopes.push(start_process(&program, name, link(loss)).await);
    }
    for task in &program.tasks {
        let scope = Scope {
            arguments: task.arguments,
            ..scopes[task.process].clone()
        };
        (scope.node.process).enter(APPLICATION, || scope.spawn(task.start, &task.steps));
    }
    for (at, fault) in &program.faults {
        let nodes = scopes.iter().map(|scope| scope.node.clone()).collect();
        tokio::spawn(beside(inject(*at, *fault, nodes, server.clone())));
    }
    wait_until_quiet().await;

    // Prefer a process that has made calls, because they may have left something behind in it.
    let is_calm = !program.is_lossy && program.faults.is_empty();
    if is_calm && !judge(|it| it.is_closing(0)) {
        retry_requests(&scopes[0]).await;
    } else if !program.retries.is_empty() {
        retry_requests(&start_process(&program, PROCESSES, link(0.0)).await).await;
    }
    judge(|it| it.conclude(tokens::take_violation(), HAS_PANICKED.take()))
}

async fn start_process(program: &Arc<Program>, name: usize, link: Link) -> Scope {
    let process = Process::new(name, SKEW);
    judge(|it| it.process_started(&process));

    let mut managers = Vec::new();
    for _ in 0..program.managers() {
        let builder = LockManager::builder().store(link.clone()).ttl(TTL);
        let building = builder.owner(format!("process {name}")).build();
        let building = process.enter(APPLICATION, || beside(building));
        managers.push(building.await.unwrap());
    }

    Scope {
        program: program.clone(),
        node: Arc::new(Node { process, managers }),
        arguments: Arguments::default(),
        caller: None,
        is_lookup: false,
        finisher: None,
        handler: None,
        is_blocking: false,
        began_in_shutdown: false,
    }
}

async fn inject(at: Duration, fault: Fault, nodes: Vec<Arc<Node>>, server: Arc<Server>) {
    let _activity = Activity::begin(Kind::Task);
    sleep(at).await;
    judge(|it| it.injected(fault));

    match fault {
        Fault::Crash { process } => nodes[process].process.crash(),
        Fault::CrashSoon { process, polls } => nodes[process].process.crash_after(polls),
        Fault::Freeze { process, time } | Fault::BlockRuntime { process, time } => {
            let process = &nodes[process].process;
            match fault {
                _ if process.is_stopped() => {}
                Fault::Freeze { .. } => process.freeze(time),
                _ => process.block(time),
            }
            sleep(time).await;
        }
        Fault::Outage { time } => {
            server.cut(time);
            sleep(time).await;
        }
        Fault::LateRequest { skip, time } => {
            let number = server.requests.load(Ordering::Relaxed) + skip;
            server.delays.lock().unwrap().insert(number, time);
        }
        Fault::RejectResults { time, is_permanent } => {
            let error = if is_permanent {
                StoreError::permanent("no permission to save")
            } else {
                StoreError::transient("the disk is full")
            };
            *server.save_error.lock().unwrap() = Some(error);
            sleep(time).await;
            *server.save_error.lock().unwrap() = None;
        }
    }
}

/// Waits until all work has ended and all locks are free, while the judge checks for leaked locks.
async fn wait_until_quiet() {
    let start = age();
    loop {
        let waited = age().saturating_sub(start);
        sleep(Duration::from_millis(250).max(waited / 50)).await;

        if judge(Judge::inspect_locks) {
            return;
        }
        if waited > MAX_PHASE {
            return judge(Judge::timed_out);
        }
    }
}

/// Repeats each distinct request of the tasks after each of the program's pauses.
async fn retry_requests(scope: &Scope) {
    let requests = judge(|it| it.requests());
    for pause in &scope.program.retries {
        sleep(*pause).await;

        for (function, arguments) in requests.iter().copied() {
            let scope = Scope {
                arguments,
                ..scope.clone()
            };
            let ending = Ending::Succeeds;
            let steps = [Step::Call(Invocation { function, ending })].into();
            (scope.node.process).enter(APPLICATION, || scope.spawn(Duration::ZERO, &steps));
            wait_until_quiet().await;
        }
    }
}

/// Makes any panic on this thread set `HAS_PANICKED`. A program's own panics bypass the hook.
fn watch_for_panics() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            HAS_PANICKED.set(true);
            previous(panic);
        }));
    });
    HAS_PANICKED.set(false);
}

/// Tells the judge that something is going on, until this value is dropped.
pub(super) struct Activity {
    world: Arc<World>,
    number: usize,
}

impl Activity {
    pub(super) fn begin(kind: Kind) -> Activity {
        let world = World::current();
        let number = world.judge(|it| it.activity_began(kind));
        Activity { world, number }
    }
}

impl Drop for Activity {
    fn drop(&mut self) {
        self.world.judge(|it| it.activity_ended(self.number));
    }
}
