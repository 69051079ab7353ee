//! The compiler warnings that the attributes emit.
//!
//! A macro can only emit a warning by using a deprecated item, so the generated code calls one of
//! these functions.

/// Warns that an idempotent function runs in its caller's transaction.
#[deprecated(
    note = "this idempotent function works in its caller's transaction, so after a rollback it \
            would replay the result of work that was undone; begin and commit the transaction \
            inside the function, or add `lease = lease` and save the result in the transaction \
            with `distlock::postgres::save` or `sqlx_save!`; if this is no database transaction, \
            add `#[allow(deprecated)]`"
)]
pub const fn result_survives_rollback() {}

/// Warns that another attribute sees a generated name instead of a parameter's pattern.
#[deprecated(
    note = "this whole argument has to move into the locked body, so the attribute below ours sees \
            a generated name in place of its pattern, and may log all of it; move that attribute \
            above ours, or give the parameter a plain name"
)]
pub const fn pattern_is_hidden() {}

/// Warns that a parameter isn't compared before a result is replayed.
#[deprecated(
    note = "this parameter is in neither the key nor the fingerprint, so a call with another value \
            gets the first call's result; add it to `fingerprint = (..)`; only if it says nothing \
            about the work, as a request id, add it to `skip(..)` instead"
)]
pub const fn parameter_is_ignored() {}

/// Warns that a key contains the current time or a random value.
#[deprecated(
    note = "this value differs in a retry, so the retry has another key, and the work runs again; \
            make the key of what stays the same, such as the order's id; if this is meant, compute \
            the value in the caller, and pass it as a parameter"
)]
pub const fn key_differs_in_each_call() {}

/// Warns that a key contains a request ID in addition to the ID of the work.
#[deprecated(
    note = "if a retry has another request id, it has another key, and the work runs again; replace \
            it by an id that each retry repeats and that new work doesn't, such as the refund's id \
            in your database; if this one is such an id, call it `idempotency_key`"
)]
pub const fn key_has_a_request_id() {}

/// Warns that a compared parameter has a new value in each retry.
#[deprecated(
    note = "a retry with another value here gets `DifferentRequest` until the result expires, and \
            then the work runs again; if the value says nothing about the work, move it to \
            `skip(..)`; if another value means new work, it belongs into the key, as \
            `idempotency_key`; a changed key forgets earlier calls"
)]
pub const fn parameter_differs_in_a_retry() {}

/// Warns that `self` isn't compared in a `#[once]` method, although it may describe the request.
#[deprecated(
    note = "`self` isn't compared, so a call with another amount in it gets the first call's result; \
            if `self` is only a service, add it to `skip(..)`; if it says what work to do, write \
            `fingerprint = (self.amount, ..)` with those fields and with the parameters; a new \
            fingerprint refuses the retries of earlier calls"
)]
pub const fn receiver_is_ignored() {}

/// Warns that `definite = _` treats every error as definite.
#[deprecated(
    note = "this says that no error leaves an effect, not even a timeout, so each retry runs the \
            work again; name the errors that prove it, as in `definite = PayError::Declined`; if \
            all of them do, write `definite = _ if true`"
)]
pub const fn every_error_is_definite() {}

/// Warns that `settle` is shorter than a second.
#[deprecated(
    note = "an interrupted request can take effect later than this, and then the work runs twice; \
            give the provider's timeout plus the delay of its search, as in `settle = \"20s\"`; if \
            less than a second is meant, write it as a `Duration`"
)]
pub const fn settle_is_tiny() {}

/// Warns that an idempotent function returns `bool`.
#[deprecated(
    note = "`false` is saved and replayed like any other result, so a failure is never tried again; \
            return a `Result`, whose `Err` isn't saved, and whose `Ok` may be a `bool`"
)]
pub const fn failure_is_saved() {}

/// Warns about a cron expression that runs every minute of an hour, such as `* 2 * * *`.
#[deprecated(
    note = "`*` as the minute runs the job 60 times in each of these hours; write `0` for one run, or `0-59` \
            if each minute is meant"
)]
pub const fn job_runs_each_minute() {}

/// Warns about a cron expression that runs every second of a minute, such as `* 0 2 * * *`.
#[deprecated(
    note = "`*` as the second runs the job 60 times in each of these minutes; write `0` for one run, \
            or `0-59` if each second is meant"
)]
pub const fn job_runs_each_second() {}
