//! Passes a response of unknown length on to its client while the call records it.
//!
//! The call reads the body under its lock, and queues each frame. Once the body makes the call wait, the client gets the response's head, with
//! a body that owns the call: polling that body polls the call, and then takes the next frame. If the client disconnects, the call is dropped,
//! so it moves to a task and reads on. Above the limit, the call ends, and the client reads the rest of the body itself.
//!
//! Only axum's body can be made of a stream. With any other type, a response of unknown length is passed on and isn't saved.

use std::any::Any;
use std::collections::VecDeque;
use std::future::{poll_fn, ready};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use axum_core::Error;
use axum_core::body::Body as AxumBody;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Response, response};
use http_body::{Body, Frame};
use http_body_util::BodyExt;

use super::request::BoxError;
use super::saved::{self, SavedResponse};

#[derive(Clone, Default)]
pub(super) struct Relay(Arc<Mutex<Queue>>);

/// What the call has read, and the client hasn't.
#[derive(Default)]
struct Queue {
    head: Option<response::Parts>,
    /// Whether the body has made the call wait.
    has_waited: bool,
    frames: VecDeque<Result<Frame<Bytes>, Error>>,
    /// The part of the body that the call doesn't read.
    rest: AxumBody,
}

impl Relay {
    /// Returns what to save of a response. Also returns the response, unless it is queued.
    pub(super) async fn record<B>(
        &self,
        mut response: Response<B>,
        limit: usize,
    ) -> (SavedResponse, Option<Response<B>>)
    where
        B: Body<Data = Bytes, Error: Into<BoxError>> + From<Bytes> + 'static,
    {
        // A stream of events may never end, and would keep the lock after its client has left.
        let content_type = response.headers().get(CONTENT_TYPE);
        let has_events = content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream"));
        let is_relayed = !has_events && saved::length(&response).is_none();
        if is_relayed && let Some(body) = as_axum(response.body_mut()).map(std::mem::take) {
            let head = SavedResponse::head_of(&response);
            self.queue().head = Some(response.into_parts().0);
            let saved = match self.read(body, limit).await {
                Some(body) => head.with_body(&body),
                None => head.without_body(limit),
            };
            return (saved, None);
        }
        let (saved, trailers) = SavedResponse::up_to(limit, &mut response).await;
        if let Some((trailers, body)) = trailers.zip(as_axum(response.body_mut())) {
            // A body of known length would be sent without chunks, and so without trailers.
            let rest = AxumBody::new(std::mem::take(body).with_trailers(ready(Some(Ok(trailers)))));
            self.queue().rest = rest;
            *body = AxumBody::new(Relayed { relay: self.clone(), call: None });
        }
        (saved, Some(response))
    }

    /// Queues the frames of a body. Returns its bytes, unless it fails or has more than `limit`.
    async fn read(&self, mut body: AxumBody, limit: usize) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        while bytes.len() <= limit {
            let next = poll_fn(|cx| {
                let polled = Pin::new(&mut body).poll_frame(cx);
                self.queue().has_waited |= polled.is_pending();
                polled
            });
            let Some(frame) = next.await else { return Some(bytes) };
            let has_failed = frame.is_err();
            if let Some(data) = frame.as_ref().ok().and_then(Frame::data_ref) {
                bytes.extend_from_slice(data);
            }
            self.queue().frames.push_back(frame);
            if has_failed {
                return None;
            }
        }
        self.queue().rest = body;
        None
    }

    /// Returns the queued response as soon as the call has to wait for its body. Otherwise this returns what the call does.
    pub(super) async fn respond<B: From<Bytes> + 'static, E>(
        self,
        call: impl Future<Output = Result<Option<Response<B>>, E>> + Send + 'static,
    ) -> Result<Option<Response<B>>, E> {
        let mut call = Box::pin(call);
        let ended = poll_fn(|cx| match call.as_mut().poll(cx) {
            Poll::Pending if self.queue().has_waited => Poll::Ready(None),
            polled => polled.map(Some),
        });
        let returned = ended.await.transpose()?;
        let Some(head) = self.queue().head.take() else { return Ok(returned.flatten()) };
        let call = returned.is_none().then(|| Box::pin(async { call.await.is_ok() }) as Call);
        let mut response = Response::from_parts(head, Bytes::new().into());
        if let Some(body) = as_axum(response.body_mut()) {
            *body = AxumBody::new(Relayed { relay: self, call });
        }
        Ok(Some(response))
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn as_axum(body: &mut dyn Any) -> Option<&mut AxumBody> {
    body.downcast_mut()
}

/// Returns whether the call has kept its lock to the end.
type Call = Pin<Box<dyn Future<Output = bool> + Send>>;

/// The body that the first client gets. It ends only after the call has.
struct Relayed {
    relay: Relay,
    call: Option<Call>,
}

impl Body for Relayed {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        if let Some(Poll::Ready(is_complete)) = self.call.as_mut().map(|call| call.as_mut().poll(cx)) {
            self.call = None;
            if !is_complete {
                self.relay.queue().frames.push_back(Err(Error::new("the request has lost its lock")));
            }
        }
        let mut queue = self.relay.queue();
        match queue.frames.pop_front() {
            Some(frame) => Poll::Ready(Some(frame)),
            None if self.call.is_some() => Poll::Pending,
            None => Pin::new(&mut queue.rest).poll_frame(cx),
        }
    }
}
