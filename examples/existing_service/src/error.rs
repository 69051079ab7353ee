//! The service's errors, and their HTTP responses.

use actix_web::HttpResponse;
use distlock::LockError;
use error_stack::Report;

/// Says why a request has failed.
#[derive(Debug, thiserror::Error)]
pub enum ShopError {
    /// The client should send the request again.
    #[error("try again later")]
    Unavailable,
    /// Any other failure.
    #[error("the request has failed")]
    Internal,
}

/// Converts a lock error for `or_else`. `Report` belongs to another crate, so it can't implement
/// `From<LockError>`.
pub fn no_lock<T>(error: LockError) -> Result<T, Report<ShopError>> {
    let context = if error.is_retryable() {
        ShopError::Unavailable
    } else {
        ShopError::Internal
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
        ShopError::Unavailable => HttpResponse::ServiceUnavailable()
            .insert_header(("Retry-After", "1"))
            .finish(),
        ShopError::Internal => HttpResponse::InternalServerError().finish(),
    }
}
