//! The representation of a response in the store. See `FORMATS.md` for the format.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::CONNECTION;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use http_body::Body;
use serde::{Deserialize, Serialize};

use super::body::{BoxError, buffer, declared_length};
use super::problem::Problem;

/// The default limit for a saved body.
pub(super) const MAX_RESPONSE_BYTES: usize = 256 << 10;

/// The version of the stored format.
const FORMAT: u32 = 1;

const REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");

/// The headers that aren't saved: cookies, those that the server sets on each response, and
/// hop-by-hop headers.
const NOT_SAVED: &[&str] = &[
    "set-cookie",
    "set-cookie2",
    "date",
    "content-length",
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authentication-info",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// An HTTP response in the form in which the idempotency layer saves it.
///
/// A handler can pass this value to `postgres::save` or `sqlx_save!` to commit the response in the
/// same transaction as its work.
#[derive(Clone, Serialize, Deserialize)]
#[serde(
    expecting = "a `SavedResponse`, the only type that a handler inside an `IdempotencyLayer` can \
                 save"
)]
pub struct SavedResponse {
    format: u32,
    status: u16,
    /// The header names and values. Values are stored as Latin-1, with one character for each byte.
    headers: Vec<(String, String)>,
    /// The body in base64, or `None` if we only recorded that the handler responded.
    body: Option<String>,
    /// The key under which the whole response is saved once its stream has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) stream: Option<String>,
}

impl SavedResponse {
    /// Creates a copy of a response for saving, without its cookies.
    ///
    /// Copying the body removes its trailers. If the body is larger than 256 KiB or its length is
    /// unknown, the body isn't copied, and the returned value only records that the work was done.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, `response` may be left without its body.
    pub async fn of<B: Body<Error: Into<BoxError>> + From<Bytes>>(
        response: &mut Response<B>,
    ) -> SavedResponse {
        SavedResponse::up_to(MAX_RESPONSE_BYTES, response).await.0
    }

    /// Copies `response` for saving, and returns the copy along with the body's trailers.
    ///
    /// The body is copied only if its length is known and at most `limit`. Reading consumes the
    /// body, so it is replaced with the buffered bytes. If the body can't be read or is truncated,
    /// `response` becomes an error response.
    pub(super) async fn up_to<B>(
        limit: usize,
        response: &mut Response<B>,
    ) -> (SavedResponse, Option<HeaderMap>)
    where
        B: Body<Error: Into<BoxError>> + From<Bytes>,
    {
        let head = SavedResponse::head_of(response);
        let Some(length) = length(response).filter(|length| *length <= limit as u64) else {
            return (head.without_body(limit), None);
        };

        let body = std::mem::replace(response.body_mut(), Bytes::new().into());
        if let Ok((body, trailers)) = buffer(body, limit).await {
            let body = if length == 0 && has_no_body(response) {
                Bytes::new()
            } else {
                body
            };

            // A stream that is shorter than its `Content-Length` was cut off.
            if body.len() as u64 == length {
                *response.body_mut() = body.clone().into();
                return (head.with_body(&body), trailers);
            }
        }

        // Send an error instead of the original response, because we consumed the body and couldn't
        // read all of it.
        *response = Problem::ResponseNotSaved.response();
        (head.without_body(limit), None)
    }

    /// Copies the status and the headers.
    pub(super) fn head_of<B>(response: &Response<B>) -> SavedResponse {
        SavedResponse {
            format: FORMAT,
            status: response.status().as_u16(),
            headers: headers(response.headers()),
            body: None,
            stream: None,
        }
    }

    pub(super) fn with_body(self, body: &[u8]) -> SavedResponse {
        SavedResponse {
            body: Some(STANDARD.encode(body)),
            ..self
        }
    }

    /// Turns this into a record that only points to `key`, where the whole response is saved.
    pub(super) fn continued_in(self, key: String) -> SavedResponse {
        SavedResponse {
            headers: Vec::new(),
            stream: Some(key),
            ..self
        }
    }

    /// Turns this into a record that can't be replayed, and logs a warning.
    pub(super) fn without_body(self, limit: usize) -> SavedResponse {
        let text = "could not save the response because its body is too large, could not be read, \
                    is an unsupported kind of stream, or didn't end in time after the client had \
                    disconnected; retries of this request will fail with status 500";
        tracing::warn!(target: "distlock", status = self.status, limit, "{text}");
        SavedResponse {
            headers: Vec::new(),
            ..self
        }
    }

    /// Rebuilds the response. Returns `None` if the body wasn't saved, or this version can't read
    /// the record.
    pub(super) fn replay<B: From<Bytes>>(self) -> Option<Response<B>> {
        if self.format != FORMAT {
            return None;
        }

        let body = STANDARD.decode(self.body?).ok()?;
        let mut response = Response::new(Bytes::from(body).into());
        *response.status_mut() = StatusCode::from_u16(self.status).ok()?;

        for (name, value) in self.headers {
            let bytes: Vec<u8> = value
                .chars()
                .map(u8::try_from)
                .collect::<Result<_, _>>()
                .ok()?;
            let name = HeaderName::try_from(name).ok()?;
            let value = HeaderValue::try_from(bytes).ok()?;
            response.headers_mut().try_append(name, value).ok()?;
        }

        response
            .headers_mut()
            .try_insert(REPLAYED, HeaderValue::from_static("true"))
            .ok()?;
        Some(response)
    }
}

/// Returns the length of the body, if it is known from the size hint, the status or
/// `Content-Length`.
pub(super) fn length<B: Body>(response: &Response<B>) -> Option<u64> {
    response
        .body()
        .size_hint()
        .exact()
        .or(has_no_body(response).then_some(0))
        .or_else(|| declared_length(response.headers()))
}

fn has_no_body<B>(response: &Response<B>) -> bool {
    matches!(response.status().as_u16(), 204 | 304)
}

/// Returns the headers to save, omitting those listed in [`NOT_SAVED`] or in the `Connection`
/// header.
fn headers(headers: &HeaderMap) -> Vec<(String, String)> {
    let listed = || {
        headers
            .get_all(CONNECTION)
            .iter()
            .flat_map(|list| list.as_bytes().split(|byte| *byte == b','))
    };
    let is_saved = |name: &str| {
        !NOT_SAVED.contains(&name)
            && !listed().any(|listed| listed.trim_ascii().eq_ignore_ascii_case(name.as_bytes()))
    };

    let saved = headers.iter().filter(|(name, _)| is_saved(name.as_str()));
    saved
        .map(|(name, value)| {
            (
                name.to_string(),
                value.as_bytes().iter().copied().map(char::from).collect(),
            )
        })
        .collect()
}

/// Shows only the status, because the headers and the body may contain secrets.
impl fmt::Debug for SavedResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SavedResponse")
            .field("status", &self.status)
            .finish_non_exhaustive()
    }
}
