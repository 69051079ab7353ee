//! A socket that many callers share. Each sends commands at any time, and gets the answers to them.
//!
//! The `redis` crate has such connections, too. But there each command goes through a task that
//! writes it, and most of the time of a locked call went into that. Here the callers write to the
//! socket themselves.

mod queue;
#[cfg(test)]
mod tests;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use std::{io, mem};

use futures_util::future::try_join_all;
use redis::{RedisError, Value};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot::{self, error::RecvError};
use tokio::task::JoinSet;

use self::queue::Queue;
use super::stream::Stream;
use crate::stores::redis::protocol::command::Command;
use crate::stores::redis::protocol::replies::{End, parse};
use crate::sync::{Mutex, MutexGuard};

/// About ten commands have this many bytes. Then they are written at once. If we waited for more,
/// the server would have nothing to do meanwhile.
/// `cargo xtask compare --only shared --only apart --only redlock` shows what another number does.
const FLUSH_BYTES: usize = 1_200;

/// How many bytes are read at once.
const READ_BYTES: usize = 8 * 1024;

/// A socket to a server.
#[derive(Clone)]
pub(crate) struct Socket {
    shared: Arc<Shared>,
    /// The task of the reader. It ends with the last clone.
    _reader: Arc<JoinSet<()>>,
}

/// What callers and reader share.
struct Shared {
    state: Mutex<SocketState>,
    /// Set when the connection ends.
    broken: Arc<AtomicBool>,
}

struct SocketState {
    queue: Queue,
    /// Nothing while somebody writes, and after the end of the connection.
    writer: Option<Writer>,
    /// Whether the socket took no more, or the caller has used up its time on Tokio's runtime. Then
    /// only the reader writes, because it can wait until that is over.
    is_full: bool,
    /// Wakes the reader.
    reader: Waker,
    /// Whether the reader was woken to write what is unsent.
    reader_writes: bool,
    has_ended: bool,
}

struct Writer {
    stream: Box<dyn AsyncWrite + Send + Unpin>,
    /// What is being written.
    bytes: Vec<u8>,
}

impl Socket {
    /// Shares a socket. `broken` is set when the connection ends.
    pub(super) fn new(Stream { reader, writer }: Stream, broken: Arc<AtomicBool>) -> Socket {
        let state = SocketState {
            queue: Queue::default(),
            writer: Some(Writer {
                stream: writer,
                bytes: Vec::new(),
            }),
            is_full: false,
            reader: Waker::noop().clone(),
            reader_writes: false,
            has_ended: false,
        };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            broken,
        });
        let reader = Reader {
            stream: reader,
            chunk: Box::new([0; READ_BYTES]),
            received: Vec::new(),
            end: End::NEW,
            others_have_run: false,
            shared: shared.clone(),
        };
        let mut task = JoinSet::new();
        task.spawn(reader);
        Socket {
            shared,
            _reader: Arc::new(task),
        }
    }

    pub(crate) async fn send(
        &self,
        command: &Command,
        timeout: Duration,
    ) -> Result<Value, RedisError> {
        let reply = {
            let mut state = self.shared.state.lock();
            let is_alone = state.queue.is_idle();
            let reply = state.add(command);
            self.shared.send(state, is_alone);
            reply
        };
        in_time(timeout, reply).await
    }

    /// Sends commands together. Each has an answer of its own.
    pub(crate) async fn send_all(
        &self,
        commands: &[Command],
        timeout: Duration,
    ) -> Result<Vec<Value>, RedisError> {
        let replies: Vec<_> = {
            let mut state = self.shared.state.lock();
            let is_alone = state.queue.is_idle();
            let replies = commands.iter().map(|command| state.add(command)).collect();
            self.shared.send(state, is_alone);
            replies
        };
        in_time(timeout, try_join_all(replies)).await
    }

    /// Keeps later commands from overtaking those in an open batch.
    pub(crate) fn close_batches(&self) {
        self.shared.state.lock().queue.close_batches();
    }
}

/// Waits for answers.
async fn in_time<T>(
    timeout: Duration,
    reply: impl Future<Output = Result<T, RecvError>>,
) -> Result<T, RedisError> {
    let kind = match tokio::time::timeout(timeout, reply).await {
        Ok(Ok(reply)) => return Ok(reply),
        Ok(Err(_)) => io::ErrorKind::BrokenPipe,
        Err(_) => io::ErrorKind::TimedOut,
    };
    Err(io::Error::from(kind).into())
}

impl SocketState {
    /// Adds a command to the unsent ones.
    fn add(&mut self, command: &Command) -> oneshot::Receiver<Value> {
        let (caller, reply) = oneshot::channel();
        if !self.has_ended {
            self.queue.add(command, caller);
        }
        reply
    }
}

impl Shared {
    /// Writes what is unsent, or leaves that to the reader, so that others can add commands before.
    fn send(&self, mut state: MutexGuard<'_, SocketState>, is_alone: bool) {
        if !state.is_full && (is_alone || state.queue.unsent.len() >= FLUSH_BYTES) {
            self.write(state, &mut Context::from_waker(Waker::noop()));
        } else if !mem::replace(&mut state.reader_writes, true) {
            let reader = state.reader.clone();
            drop(state);
            reader.wake();
        }
    }

    /// Writes what is unsent, unless somebody else is writing. What is added meanwhile is left to
    /// the reader, so that no caller writes for long.
    fn write(&self, mut state: MutexGuard<'_, SocketState>, cx: &mut Context<'_>) {
        let Some(mut writer) = state.writer.take() else {
            return;
        };
        state.queue.close_batches();
        writer.bytes.append(&mut state.queue.unsent);
        // Nobody else waits for the mutex while the system sends.
        drop(state);
        let written = writer.write(cx);
        if matches!(written, Poll::Ready(Err(_))) {
            // Some commands are lost, so the next answers would go to the wrong callers.
            return self.end();
        }
        let mut state = self.state.lock();
        if state.has_ended {
            return;
        }
        state.writer = Some(writer);
        let was_full = mem::replace(&mut state.is_full, written.is_pending());
        let has_more = state.queue.has_unsent() && !mem::replace(&mut state.reader_writes, true);
        if has_more || state.is_full && !was_full {
            let reader = state.reader.clone();
            drop(state);
            reader.wake();
        }
    }

    /// Ends the connection. All callers get an error.
    fn end(&self) {
        self.broken.store(true, Ordering::Release);
        let mut state = self.state.lock();
        state.has_ended = true;
        let ended = (state.writer.take(), mem::take(&mut state.queue));
        drop(state);
        // Not under the mutex, because that may run code of others.
        drop(ended);
    }
}

impl Writer {
    fn write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.bytes.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.bytes))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.bytes.drain(..written);
        }
        // TLS has a buffer of its own.
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

/// Reads answers and hands them out. It also writes what callers leave to it.
struct Reader {
    stream: Box<dyn AsyncRead + Send + Unpin>,
    chunk: Box<[u8; READ_BYTES]>,
    /// What was read after the last complete answer.
    received: Vec<u8>,
    /// The end of the next answer.
    end: End,
    /// Whether all tasks have run that were ready when there was something to write.
    others_have_run: bool,
    shared: Arc<Shared>,
}

impl Future for Reader {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        this.write_for_all(cx);
        loop {
            let mut chunk = ReadBuf::new(&mut *this.chunk);
            let read = ready!(Pin::new(&mut this.stream).poll_read(cx, &mut chunk));
            let has_ended = read.is_err() || chunk.filled().is_empty();
            this.received.extend_from_slice(chunk.filled());
            if this.dispatch().is_err() || has_ended {
                return Poll::Ready(());
            }
        }
    }
}

impl Reader {
    /// Writes what is unsent once all tasks have run that are ready. They may have more commands.
    fn write_for_all(&mut self, cx: &mut Context<'_>) {
        let mut state = self.shared.state.lock();
        state.reader.clone_from(cx.waker());
        if state.is_full || state.reader_writes && mem::replace(&mut self.others_have_run, true) {
            state.reader_writes = false;
            self.others_have_run = false;
            self.shared.write(state, cx);
        } else if state.reader_writes {
            // A task that wakes itself goes behind all that are ready.
            cx.waker().wake_by_ref();
        }
    }

    fn dispatch(&mut self) -> Result<(), RedisError> {
        let mut rest = self.received.as_slice();
        while let Some((reply, next)) = self
            .end
            .find(rest)
            .and_then(|length| rest.split_at_checked(length))
        {
            rest = next;
            let reply = parse(reply)?;
            // Nobody has asked for a push.
            if !matches!(reply, Value::Push { .. }) {
                let callers = self.shared.state.lock().queue.next_callers();
                let failed = callers
                    .ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))?
                    .deliver(reply);
                if !failed.members.is_empty() {
                    let mut state = self.shared.state.lock();
                    if !state.has_ended {
                        state.queue.resend(failed);
                        self.shared.send(state, false);
                    }
                }
            }
        }
        let read = self.received.len() - rest.len();
        self.received.drain(..read);
        Ok(())
    }
}

/// The reader ends with the connection, or with its runtime.
impl Drop for Reader {
    fn drop(&mut self) {
        self.shared.end();
    }
}
