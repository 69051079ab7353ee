//! Streams a response of unknown length to the client while recording it.
//!
//! Such a response uses two keys:
//!
//! 1. A [`Recorder`] task locks a second key, which is derived from the request's key and lock
//!    token.
//! 2. The request's own call saves a record that has no body and points to the second key. The
//!    client receives the response head only after that, so a retry doesn't run the handler again,
//!    no matter how the stream ends.
//! 3. The task reads the body, sends each frame to the client, and saves the complete response
//!    under the second key. It continues even if the client disconnects or stops reading.
//! 4. If the body exceeds the size limit or the lock is lost, the task doesn't save the body. It
//!    passes the unread part of the stream to the client.
//!
//! The channel to the client is unbounded, but the task stops reading once the body exceeds the
//! size limit.
//!
//! Only axum's body type can be built from a stream. With any other body type, a response of
//! unknown length is forwarded without being saved.

use std::any::Any;
use std::future::ready;
use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum_core::Error;
use axum_core::body::Body as AxumBody;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Response};
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::request::BoxError;
use super::saved::{self, SavedResponse};
use crate::__private::lock_token;
use crate::{IdempotentRequest, Lease, LockError};

/// A message from the [`Recorder`] to the client's body.
enum Chunk {
    Frame(Result<Frame<Bytes>, Error>),
    /// The part of the stream that the recorder didn't read. This message is always sent last, even
    /// if nothing is left.
    Rest(AxumBody),
}

/// Builds the record to save for `response`, and replaces the response's body with an equivalent
/// body for the client.
///
/// If the body is a stream, it is saved under a second key. `call` builds the idempotent request
/// for that key.
pub(super) async fn record<B>(
    response: &mut Response<B>,
    limit: usize,
    call: impl FnOnce(String) -> IdempotentRequest,
) -> SavedResponse
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + From<Bytes> + 'static,
{
    // Don't record server-sent events. Such a stream may never end, so the recorder would keep
    // holding its lock after the client disconnected.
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
        // Include the lock token so that the key is unique to this run. Otherwise, a new run after
        // a `forget` would find the stream that this run saved.
        let key = format!("{}:{}", lease.key(), lock_token(&lease));

        let (client, chunks) = mpsc::unbounded_channel();
        let stream = mem::replace(body, AxumBody::new(Relayed { chunks, rest: None }));
        let (has_lock, locked) = oneshot::channel();
        let recorder = Recorder {
            stream,
            limit,
            client,
        };
        runtime.spawn(recorder.run(call(key.clone()), head.clone(), has_lock));

        // Wait for the recorder to acquire its lock, so that a retry finds the stream's key either
        // locked or with a result. If the acquisition fails, the stream is forwarded without being
        // saved.
        let _ = locked.await;
        return head.continued_in(key);
    }

    let (saved, trailers) = SavedResponse::up_to(limit, response).await;
    // Buffering removed the trailers, so restore them for this client. They aren't saved for
    // retries.
    restore_trailers(response.body_mut(), trailers);
    saved
}

/// Appends `trailers` to a buffered body. Only axum's body type offers a way to do that.
pub(super) fn restore_trailers(body: &mut dyn Any, trailers: Option<HeaderMap>) {
    if let Some((trailers, body)) = trailers.zip(as_axum(body)) {
        *body = AxumBody::new(mem::take(body).with_trailers(ready(Some(Ok(trailers)))));
    }
}

/// Downcasts a generic body to axum's body type.
fn as_axum(body: &mut dyn Any) -> Option<&mut AxumBody> {
    body.downcast_mut()
}

/// The task that reads a stream, forwards it to the client, and saves it.
struct Recorder {
    stream: AxumBody,
    limit: usize,
    client: mpsc::UnboundedSender<Chunk>,
}

impl Recorder {
    /// Records the stream while holding the lock of `call`, and then passes any unread part to the
    /// client. `has_lock` fires when the lock is acquired, and is dropped if the acquisition fails.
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

        // Both errors can be ignored. The lock manager logs lock errors, and the send fails only if
        // the client is gone.
        let _ = call.run(record).await;
        let _ = self.client.send(Chunk::Rest(self.stream));
    }

    /// Reads the stream, and sends each frame to the client. Returns the complete body, or `None`
    /// if the stream fails or exceeds the size limit.
    async fn read(&mut self) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        while bytes.len() <= self.limit {
            let Some(frame) = self.stream.frame().await else {
                // `self.stream` is passed to the client afterwards. Replace it with an empty body,
                // because a finished stream must not be polled again.
                self.stream = AxumBody::empty();
                return Some(bytes);
            };

            let has_failed = frame.is_err();
            if let Some(data) = frame.as_ref().ok().and_then(Frame::data_ref) {
                bytes.extend_from_slice(data);
            }

            // Keep reading even if the client has disconnected, so that the whole body is saved for
            // a retry.
            let _ = self.client.send(Chunk::Frame(frame));
            if has_failed {
                break;
            }
        }
        None
    }
}

/// The response body for the request that ran the handler. The body doesn't end until the response
/// is saved.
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
                // The recorder was dropped before it sent `Rest`.
                None => {
                    return Poll::Ready(Some(Err(Error::new(
                        "a panic occurred while streaming the response body",
                    ))));
                }
            }
        }
    }
}
