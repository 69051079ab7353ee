//! A model of the Redis socket, in which the reader and each caller have their own thread.
//!
//! Loom may switch threads before the socket's mutex is used, before each write, and before the
//! reader is woken or polled. The socket's timer never runs, so a stuck caller can't be rescued by
//! a timeout.
//!
//! # Steps
//!
//! 1. Each caller sends one command, while the scenario's events happen. The reader is polled only
//!    when it has been woken.
//! 2. When no thread has anything left to do, the server must have received every command. Most
//!    scenarios send no reply until then, because a reply wakes the reader and could hide a lost
//!    wake-up.
//! 3. The server answers the remaining commands, and each caller must receive its own reply.
//!
//! If the connection has failed, each caller must receive either its own reply or an error. In
//! every scenario, a caller must never be woken while a mutex is locked, because its waker runs
//! application code.

mod caller;
mod server;
mod task;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use redis::{RedisError, Value};

use self::caller::Caller;
pub use self::caller::Size;
use self::server::Server;
pub use self::server::{ReadEvent, WriteEvent};
use self::task::Task;
use crate::base::erased::TASKS;

/// The stack size of the reader's thread. Loom's default is too small for the reader's buffer.
const STACK_SIZE: usize = 0x8000;

/// The initial state of the connection, and what happens to it.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The size of each caller's command.
    pub callers: &'static [Size],
    /// Whether the first caller sends its command before the others start. The connection is then
    /// busy, so several commands can wait in the queue together.
    pub starts_busy: bool,
    /// Whether the reader has been polled, and has registered its waker, before the callers start.
    pub has_reader_started: bool,
    /// How many bytes the socket accepts before it is full.
    pub room: usize,
    /// The event that affects writes during the scenario, if there is one.
    pub write_event: Option<WriteEvent>,
    /// What the reader receives while the callers are running, if anything.
    pub read_event: Option<ReadEvent>,
}

/// The state at the end of one interleaving.
#[derive(Debug)]
#[allow(
    clippy::struct_excessive_bools,
    reason = "they are independent observations"
)]
struct Outcome {
    /// The callers whose commands reached the server before its final replies, or `None` if the
    /// bytes of different commands were mixed up.
    received: Option<Vec<usize>>,
    replies: Vec<Poll<Result<Value, RedisError>>>,
    has_woken_under_mutex: bool,
    /// Whether the server has closed the connection or failed a write.
    has_failed: bool,
    /// Whether the socket has reported that the connection ended.
    is_broken: bool,
    /// Whether the reader made enough reads to reach the scenario's `read_event`.
    saw_read_event: bool,
}

impl Scenario {
    /// Checks every interleaving, and returns how many there were.
    pub fn explore(self) -> usize {
        // The socket needs a Tokio runtime to spawn its tasks on. This runtime is never driven.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let _context = runtime.enter();

        // Try the read event at each possible position: after zero reads, after one read, and so
        // on. Stop once the position is so late that no interleaving reaches it.
        let mut runs = 0;
        for reads in 0.. {
            let saw_read_event = Arc::new(AtomicBool::new(false));
            runs += self.explore_with(reads, saw_read_event.clone());
            if !saw_read_event.load(Ordering::Relaxed) {
                break;
            }
        }
        runs
    }

    fn explore_with(self, reads: usize, saw_read_event: Arc<AtomicBool>) -> usize {
        crate::explore(move || {
            let saw_read_event = saw_read_event.clone();
            let run_and_check = move || {
                // Check the outcome only after the socket has been dropped. The socket's destructor
                // locks a mutex, and loom can't do that during the panic from a failed assertion.
                let outcome = self.run(reads);
                outcome.check(self);
                saw_read_event.fetch_or(outcome.saw_read_event, Ordering::Relaxed);
            };
            let thread = loom::thread::Builder::new().stack_size(STACK_SIZE);
            thread.spawn(run_and_check).unwrap();
        })
    }

    /// Runs one interleaving, in which the read event arrives after `reads` reads.
    fn run(self, reads: usize) -> Outcome {
        let callers = || self.callers.iter().copied().enumerate();
        let commands: Vec<_> = callers().map(|(index, size)| size.command(index)).collect();
        let server = Server::new(&commands, self.room);
        let broken = Arc::new(AtomicBool::new(false));
        let socket = server.stream().into_socket(broken.clone());

        // The socket spawns its reader task before its timer task, so the reader is at index 0.
        let mut reader = Task::new(TASKS.take().swap_remove(0));
        if self.has_reader_started {
            reader.run_until_idle();
        }
        if let Some(event) = self.read_event {
            server.plan(event, reads);
        }

        let mut slots = Vec::new();
        let mut threads: Vec<Box<dyn FnOnce()>> = Vec::new();
        for (index, size) in callers() {
            let slot = Rc::new(Cell::new(None));
            slots.push(slot.clone());
            let socket = socket.clone();
            let send = move || slot.set(Some(Caller::send(index, size, &socket)));
            if self.starts_busy && index == 0 {
                send();
            } else {
                threads.push(Box::new(send));
            }
        }
        if let Some(event) = self.write_event {
            let server = server.clone();
            threads.push(Box::new(move || server.cause(event)));
        }
        reader.run_alongside(threads);

        let saw_read_event = self.read_event.is_some() && !server.cancel_planned_event();
        if !saw_read_event && self.read_event == Some(ReadEvent::Close) {
            // The planned close never happened, so the connection is still open. If the socket is
            // full, make room for the remaining bytes, as a real server eventually would.
            server.cause(WriteEvent::Room);
            reader.run_until_idle();
        }

        let received = server.received();
        let has_failed = server.has_failed();
        let is_broken = broken.load(Ordering::Acquire);

        // Reply even after a failed write, because that is when a reply could reach the wrong caller.
        server.plan(ReadEvent::Replies(commands.len()), 0);
        reader.run_until_idle();

        let callers: Vec<_> = slots.iter().map(|slot| slot.take().unwrap()).collect();
        Outcome {
            received,
            has_woken_under_mutex: callers.iter().any(Caller::was_woken_under_mutex),
            replies: callers.into_iter().map(Caller::into_result).collect(),
            has_failed,
            saw_read_event,
            is_broken,
        }
    }
}

impl Outcome {
    fn check(&self, scenario: Scenario) {
        let require = |holds: bool, problem: &str| {
            assert!(holds, "{problem}\n{scenario:?}\n{self:?}");
        };

        require(self.received.is_some(), "the commands' bytes were mixed up");
        let mut received = self.received.clone().unwrap_or_default();
        received.sort_unstable();
        let is_complete = received.into_iter().eq(0..scenario.callers.len());
        require(is_complete || self.has_failed, "a command was stranded");
        require(
            self.is_broken == self.has_failed,
            "the connection must end if and only if it has failed",
        );
        require(!self.has_woken_under_mutex, "a waker ran under a mutex");

        for (reply, caller) in self.replies.iter().zip(0..) {
            require(reply.is_ready(), "a caller waits forever");
            if let Poll::Ready(Ok(value)) = reply {
                let is_own = *value == Value::Int(caller);
                require(is_own, "a reply has reached the wrong caller");
            } else {
                require(self.has_failed, "a caller failed on a healthy connection");
            }
        }
    }
}
