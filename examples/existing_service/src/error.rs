//! The service's errors, and their HTTP responses.

use std::time::Duration;

use actix_web::HttpResponse;
use distlock::LockError;
use error_stack::Report;

/// Says why a request has failed.
#[derive(Debug, thiserror::Error)]
pub enum ShopError {
    /// The client should send the request again, after this pause.
    #[error("try again later")]
    Unavailable(Duration),
    /// Any other failure.
    #[error("the request has failed")]
    Internal,
}

/// Converts a lock error for `or_else`. `Report` belongs to another crate, so it can't implement
/// `From<LockError>`.
pub fn no_lock<T>(error: LockError) -> Result<T, Report<ShopError>> {
    let context = match error.retry_after() {
        Some(pause) => ShopError::Unavailable(pause),
        None => ShopError::Internal,
    };
    Err(Report::new(error).change_context(context))
}

/// Returns the response to a result. A report may name hosts and keys, so only the log gets it.
pub fn respond(result: Result<String, Report<ShopError>>) -> HttpResponse {
    let report = match result {
        Ok(body) => return HttpResponse::Ok().body(body),
        Err(report) => report,
    };

    tracing::warn!("{report:#}");
    match report.current_context() {
        ShopError::Unavailable(pause) => HttpResponse::ServiceUnavailable()
            .insert_header(("Retry-After", pause.as_secs()))
            .finish(),
        ShopError::Internal => HttpResponse::InternalServerError().finish(),
    }
}
