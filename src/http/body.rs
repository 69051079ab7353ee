//! Buffers the body of a request or a response, and restores its trailers.

use std::any::Any;
use std::error::Error;
use std::future::ready;
use std::mem;
use std::pin::pin;

use axum_core::body::Body as AxumBody;
use bytes::{Buf, BufMut, Bytes};
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use http_body::Body;
use http_body_util::{BodyExt, Limited};
use tokio::task::coop::consume_budget;

pub(super) type BoxError = Box<dyn Error + Send + Sync>;

pub(super) fn declared_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Reads a body of at most `limit` bytes, and returns its data and its trailers.
///
/// Unlike `BodyExt::collect`, this doesn't store the chunks. Each chunk can use far more memory than
/// its length, which is all that the limit counts.
pub(super) async fn buffer<B: Body<Error: Into<BoxError>>>(
    body: B,
    limit: usize,
) -> Result<(Bytes, Option<HeaderMap>), BoxError> {
    let mut body = pin!(Limited::new(body, limit));
    let mut first = Bytes::new();
    let mut joined = Vec::new();
    let mut trailers = None;

    while let Some(frame) = body.frame().await {
        match frame?.into_data() {
            // Most bodies have only one chunk, which doesn't need to be copied.
            Ok(mut data) if first.is_empty() && joined.is_empty() => {
                first = data.copy_to_bytes(data.remaining());
            }
            Ok(data) => joined.put(mem::take(&mut first).chain(data)),
            Err(frame) => trailers = trailers.or(frame.into_trailers().ok()),
        }

        // A body that is always ready would otherwise block the thread.
        consume_budget().await;
    }

    let bytes = if joined.is_empty() {
        first
    } else {
        joined.into()
    };
    Ok((bytes, trailers))
}

/// Appends `trailers` to a buffered body. Only axum's body type offers a way to do that.
pub(super) fn restore_trailers(body: &mut dyn Any, trailers: Option<HeaderMap>) {
    if let Some((trailers, body)) = trailers.zip(as_axum(body)) {
        *body = AxumBody::new(mem::take(body).with_trailers(ready(Some(Ok(trailers)))));
    }
}

/// Downcasts a generic body to axum's body type.
pub(super) fn as_axum(body: &mut dyn Any) -> Option<&mut AxumBody> {
    body.downcast_mut()
}
