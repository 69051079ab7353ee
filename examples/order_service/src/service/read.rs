//! Extractors that validate requests and report problems in the service's own error format. They
//! also reject names that the database can't store.

use axum::Json;
use axum::extract::rejection::JsonRejection;
use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use serde::de::DeserializeOwned;

use crate::error::Error;

/// The maximum length of a name in bytes, chosen so that lock keys stay within distlock's limit.
const LONGEST_NAME: usize = 200;

/// A JSON body.
pub(super) struct Body<T>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = Error;

    async fn from_request(request: Request, state: &S) -> Result<Self, Error> {
        Ok(Body(Json::from_request(request, state).await?.0))
    }
}

impl From<JsonRejection> for Error {
    fn from(rejection: JsonRejection) -> Error {
        let status = match rejection.status() {
            status @ (StatusCode::UNSUPPORTED_MEDIA_TYPE | StatusCode::PAYLOAD_TOO_LARGE) => status,
            _ => StatusCode::UNPROCESSABLE_ENTITY,
        };
        Error::Unreadable {
            status,
            why: rejection.body_text(),
        }
    }
}

/// A route's single path parameter. Invalid names are rejected with 404.
pub(super) struct Id(pub(super) String);

impl<S: Send + Sync> FromRequestParts<S> for Id {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Error> {
        let path = Path::<String>::from_request_parts(parts, state).await;
        let name = path
            .ok()
            .map(|Path(name)| name)
            .filter(|name| is_name(name));
        name.map(Id).ok_or(Error::NotFound("resource"))
    }
}

/// Returns whether `text` is a valid name. Control characters are rejected, because Postgres can't
/// store NUL, and the others aren't printable.
fn is_name(text: &str) -> bool {
    text.len() <= LONGEST_NAME && !text.trim().is_empty() && !text.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_short_printable_names_are_valid() {
        for good in ["a", "socks, red", "a/b", "\u{1f600}", &"x".repeat(200)] {
            assert!(is_name(good), "{good:?}");
        }
        for bad in [
            "",
            " ",
            "\u{a0}\t",
            "a\0b",
            "a\nb",
            "\u{85}",
            &"x".repeat(201),
            &"\u{1f600}".repeat(51),
        ] {
            assert!(!is_name(bad), "{bad:?}");
        }
    }
}
