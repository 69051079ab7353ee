//! A task that sends one command and waits for the reply.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use redis::{RedisError, Value};

use crate::base::sync::is_any_mutex_locked;
use crate::builtin::redis::protocol::command::Command;
use crate::builtin::redis::transport::socket::{Outgoing, Reply, Socket};

/// The size of a command, which determines whether the caller or the reader task writes it.
#[derive(Clone, Copy, Debug)]
pub enum Size {
    /// A short command. If the connection is busy, the caller leaves it for the reader task to
    /// write.
    Small,
    /// A command that exceeds `FLUSH_BYTES`. The caller writes it even if the connection is busy.
    Large,
}

pub(super) struct Caller {
    reply: Reply,
    result: Poll<Result<Value, RedisError>>,
    waker: Arc<CallerWaker>,
}

/// Stands in for the application's waker.
#[derive(Default)]
struct CallerWaker {
    has_run: AtomicBool,
    has_run_under_mutex: AtomicBool,
}

impl Size {
    /// Returns a command of this size that is unique to `caller`.
    pub(super) fn command(self, caller: usize) -> Command {
        let command = Command::new("CALLER").arg(&caller.to_string());
        match self {
            Size::Small => command,
            Size::Large => command.arg(&"x".repeat(4_000)),
        }
    }
}

impl Caller {
    /// Sends a command. A small command is sent as `Outgoing::Deferred`, like an ordinary request
    /// to acquire a lock.
    pub(super) fn send(index: usize, size: Size, socket: &Socket) -> Caller {
        let command = size.command(index);
        let outgoing = match size {
            Size::Small => Outgoing::Deferred(&command),
            Size::Large => Outgoing::Command(&command),
        };

        let mut caller = Caller {
            reply: socket.send(outgoing, Duration::MAX),
            result: Poll::Pending,
            waker: Arc::default(),
        };
        caller.poll();
        caller
    }

    pub(super) fn was_woken_under_mutex(&self) -> bool {
        self.waker.has_run_under_mutex.load(Ordering::Relaxed)
    }

    /// Returns the caller's reply. Like a real task, the caller is polled again only if it has been
    /// woken.
    pub(super) fn into_result(mut self) -> Poll<Result<Value, RedisError>> {
        if self.waker.has_run.load(Ordering::Relaxed) {
            self.poll();
        }
        self.result
    }

    fn poll(&mut self) {
        if self.result.is_pending() {
            let waker = Waker::from(self.waker.clone());
            self.result = Pin::new(&mut self.reply).poll(&mut Context::from_waker(&waker));
        }
    }
}

impl Wake for CallerWaker {
    fn wake(self: Arc<Self>) {
        self.has_run.store(true, Ordering::Relaxed);
        self.has_run_under_mutex
            .fetch_or(is_any_mutex_locked(), Ordering::Relaxed);
    }
}
