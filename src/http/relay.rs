//! Passes a response of unknown length on to its client, and records it meanwhile.
//!
//! The request's own call saves that the handler has answered, before the client gets the head. So
//! no end of the stream can make a retry run the handler again. That record names a second key. A
//! task holds that key while it reads the body, sends each frame to the client, and saves the whole
//! response there. It goes on if the client disconnects or doesn't read. Above the limit, or after
//! a lost lock, it saves no body, and the client reads the rest of the body itself.
//!
//! Only axum's body can be made of a stream. With any other type, a response of unknown length is
//! passed on and isn't saved.

use std::any::Any;
use std::future::ready;
use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum_core::Error;
use axum_core::body::Body as AxumBody;
use bytes::Bytes;
use http::Response;
use http::header::CONTENT_TYPE;
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::request::BoxError;
use super::saved::{self, SavedResponse};
use crate::{IdempotentRequest, Lease, LockError};

/// What the task sends to the client.
enum Chunk {
    Frame(Result<Frame<Bytes>, Error>),
    /// What the task hasn't read. This comes last, also if it is empty.
    Rest(AxumBody),
}

/// Returns what the request's call saves of a response. `call` makes the request for the key of a
/// stream.
pub(super) async fn record<B>(
    response: &mut Response<B>,
    limit: usize,
    call: impl FnOnce(String) -> IdempotentRequest,
) -> SavedResponse
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + From<Bytes> + 'static,
{
    // A stream of events may never end, and would keep its key after its client has left.
    let content_type = response.headers().get(CONTENT_TYPE);
    let has_events = content_type.is_some_and(|value| {
        value
            .as_bytes()
            .to_ascii_lowercase()
            .starts_with(b"text/event-stream")
    });
    if !has_events
        && saved::length(response).is_none()
        && let (Ok(runtime), Some(lease)) = (Handle::try_current(), Lease::current())
        && let head = SavedResponse::head_of(response)
        && let Some(body) = as_axum(response.body_mut())
    {
        // With the token, a request whose key was forgotten doesn't get the stream of the one
        // before.
        let key = format!("{}:{}", lease.key(), lease.token());
        let (client, chunks) = mpsc::unbounded_channel();
        let stream = mem::replace(body, AxumBody::new(Relayed { chunks, rest: None }));
        let (has_lock, locked) = oneshot::channel();
        let recorder = Recorder {
            stream,
            limit,
            client,
        };
        runtime.spawn(recorder.run(call(key.clone()), head.clone(), has_lock));
        // From here on, a retry finds the stream's key held or saved. If the task gets no lock, the
        // stream is only passed on.
        let _ = locked.await;
        return head.continued_in(key);
    }
    let (saved, trailers) = SavedResponse::up_to(limit, response).await;
    if let Some((trailers, body)) = trailers.zip(as_axum(response.body_mut())) {
        *body = AxumBody::new(mem::take(body).with_trailers(ready(Some(Ok(trailers)))));
    }
    saved
}

fn as_axum(body: &mut dyn Any) -> Option<&mut AxumBody> {
    body.downcast_mut()
}

struct Recorder {
    stream: AxumBody,
    limit: usize,
    client: mpsc::UnboundedSender<Chunk>,
}

impl Recorder {
    async fn run(
        mut self,
        call: IdempotentRequest,
        head: SavedResponse,
        has_lock: oneshot::Sender<()>,
    ) {
        let record = async {
            let _ = has_lock.send(());
            Ok::<_, LockError>(match self.read().await {
                Some(body) => head.with_body(&body),
                None => head.without_body(self.limit),
            })
        };
        // The lock manager has logged an error, and the client may be gone.
        let _ = call.run(record).await;
        let _ = self.client.send(Chunk::Rest(self.stream));
    }

    /// Sends frames to the client. Returns the stream's bytes, unless it fails or exceeds the
    /// limit.
    async fn read(&mut self) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        while bytes.len() <= self.limit {
            let Some(frame) = self.stream.frame().await else {
                self.stream = AxumBody::empty();
                return Some(bytes);
            };
            let has_failed = frame.is_err();
            if let Some(data) = frame.as_ref().ok().and_then(Frame::data_ref) {
                bytes.extend_from_slice(data);
            }
            let _ = self.client.send(Chunk::Frame(frame));
            if has_failed {
                break;
            }
        }
        None
    }
}

/// The body that the first client gets. It ends only after the response is saved.
struct Relayed {
    chunks: mpsc::UnboundedReceiver<Chunk>,
    rest: Option<AxumBody>,
}

impl Body for Relayed {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        loop {
            if let Some(rest) = &mut self.rest {
                return Pin::new(rest).poll_frame(cx);
            }
            match ready!(self.chunks.poll_recv(cx)) {
                Some(Chunk::Frame(frame)) => return Poll::Ready(Some(frame)),
                Some(Chunk::Rest(rest)) => self.rest = Some(rest),
                None => {
                    return Poll::Ready(Some(Err(Error::new("the response's body has panicked"))));
                }
            }
        }
    }
}
