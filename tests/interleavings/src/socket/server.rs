//! A fake Redis server, which replies to each command with the index of the caller that sent it.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::{io, mem};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::base::sync::Mutex;
use crate::builtin::redis::protocol::command::Command;
use crate::builtin::redis::transport::stream::Stream;

/// An event that affects writes to the socket. It runs on its own thread, so it can happen at any
/// time.
#[derive(Clone, Copy, Debug)]
pub enum WriteEvent {
    /// The socket accepts any number of bytes from now on.
    Room,
    /// The next write fails. Later writes would succeed.
    Error,
}

/// An event that the socket's reader task receives.
///
/// No other thread can observe the event, so all that matters is which read sees it first. The
/// model tries each read in turn, which takes far fewer runs than giving the event its own thread.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ReadEvent {
    /// The server replies to the commands that it has received, up to this number.
    Replies(usize),
    /// The end of the stream.
    Close,
}

#[derive(Clone)]
pub(super) struct Server {
    /// Each caller's encoded command.
    commands: Arc<[Vec<u8>]>,
    requests: Arc<Mutex<Requests>>,
    /// How many bytes were written through this clone. As with TLS, the server receives them only
    /// after a flush.
    written: usize,
    flushed: Arc<AtomicUsize>,
    /// This is a standard mutex rather than loom's, because only the reader's thread uses it.
    replies: Arc<std::sync::Mutex<Replies>>,
}

/// The state of the client-to-server half of the connection.
#[derive(Default)]
struct Requests {
    bytes: Vec<u8>,
    room: usize,
    fails_next_write: bool,
    has_failed: bool,
    /// The waker of the most recent write that returned `Pending`. As in Tokio, earlier wakers are
    /// discarded.
    waker: Option<Waker>,
}

/// The state of the server-to-client half of the connection.
#[derive(Default)]
struct Replies {
    /// The number of commands that have been answered.
    count: usize,
    /// The upcoming read event, and how many reads happen before it arrives.
    planned: Option<(ReadEvent, usize)>,
    is_closed: bool,
    waker: Option<Waker>,
}

impl Server {
    pub(super) fn new(commands: &[Command], room: usize) -> Server {
        let encode = |command: &Command| {
            let mut bytes = Vec::new();
            command.write_to(&mut bytes);
            bytes
        };
        let requests = Requests {
            room,
            ..Requests::default()
        };

        Server {
            commands: commands.iter().map(encode).collect(),
            requests: Arc::new(Mutex::new(requests)),
            written: 0,
            flushed: Arc::default(),
            replies: Arc::default(),
        }
    }

    pub(super) fn stream(&self) -> Stream {
        Stream {
            reader: Box::new(self.clone()),
            writer: Box::new(self.clone()),
        }
    }

    pub(super) fn cause(&self, event: WriteEvent) {
        let mut requests = self.requests.lock();
        match event {
            WriteEvent::Room => requests.room = usize::MAX,
            WriteEvent::Error => requests.fails_next_write = true,
        }

        let waker = requests.waker.take();
        drop(requests);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Schedules `event` to arrive after the reader has made `reads` more reads.
    pub(super) fn plan(&self, event: ReadEvent, reads: usize) {
        self.replies().planned = Some((event, reads));
        self.wake_if_due();
    }

    /// Wakes the reader task if its next read will see the planned event. The model loses no
    /// interleavings by waking the task this early, because loom can still delay the poll.
    fn wake_if_due(&self) {
        let mut replies = self.replies();
        let is_due = matches!(replies.planned, Some((_, 0)));
        let waker = replies.waker.take_if(|_| is_due);
        drop(replies);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Records one read, and returns the planned event if it arrives with this read.
    fn next_event(&self) -> Option<ReadEvent> {
        let mut replies = self.replies();
        let (event, reads) = replies.planned?;
        replies.planned = reads.checked_sub(1).map(|reads| (event, reads));
        (reads == 0).then_some(event)
    }

    /// Returns the encoded replies to at most `limit` unanswered commands.
    fn answer(&self, limit: usize) -> Vec<u8> {
        let received = self.received().unwrap_or_default();
        let mut replies = self.replies();
        let mut bytes = Vec::new();
        for caller in received.iter().skip(replies.count).take(limit) {
            bytes.extend(format!(":{caller}\r\n").bytes());
            replies.count += 1;
        }
        bytes
    }

    fn replies(&self) -> std::sync::MutexGuard<'_, Replies> {
        self.replies.lock().unwrap()
    }

    /// Cancels the planned event. Returns `false` if the reader has already seen it.
    pub(super) fn cancel_planned_event(&self) -> bool {
        self.replies().planned.take().is_some()
    }

    /// Returns the callers whose commands have arrived completely, in order. Returns `None` if the
    /// bytes aren't a sequence of commands.
    pub(super) fn received(&self) -> Option<Vec<usize>> {
        let requests = self.requests.lock();
        let mut rest = requests.bytes.get(..self.flushed.load(Ordering::Relaxed))?;
        let mut callers = Vec::new();
        while let Some(caller) = self.commands.iter().position(|it| rest.starts_with(it)) {
            rest = rest.get(self.commands.get(caller)?.len()..)?;
            callers.push(caller);
        }

        let is_partial_command = self.commands.iter().any(|it| it.starts_with(rest));
        is_partial_command.then_some(callers)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.requests.lock().has_failed || self.replies().is_closed
    }
}

impl AsyncRead for Server {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let bytes = match self.next_event() {
            Some(ReadEvent::Close) => {
                self.replies().is_closed = true;
                return Poll::Ready(Ok(()));
            }
            Some(ReadEvent::Replies(limit)) => self.answer(limit),
            None => Vec::new(),
        };

        if bytes.is_empty() {
            self.replies().waker = Some(cx.waker().clone());
            self.wake_if_due();
            return Poll::Pending;
        }

        buffer.put_slice(&bytes);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Server {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut requests = self.requests.lock();
        if mem::take(&mut requests.fails_next_write) {
            requests.has_failed = true;
            return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
        }
        if requests.room == 0 {
            requests.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }

        let (accepted, _) = bytes.split_at(bytes.len().min(requests.room));
        requests.room -= accepted.len();
        requests.bytes.extend_from_slice(accepted);
        drop(requests);

        self.written += accepted.len();
        Poll::Ready(Ok(accepted.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.flushed.store(self.written, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
