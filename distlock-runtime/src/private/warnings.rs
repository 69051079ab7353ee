//! The compiler warnings that the attributes emit.
//!
//! A macro can only emit a warning by using a deprecated item, so the generated code calls one of
//! these functions.

/// Warns that `allow(..)` names a rule that the attribute doesn't break.
#[deprecated(
    note = "this attribute doesn't break this rule, so the confirmation could only hide a later \
            mistake; remove the rule from `allow(..)`"
)]
pub const fn rule_does_not_apply() {}

/// Warns that another attribute sees a generated name instead of a parameter's pattern.
#[deprecated(
    note = "distlock has to replace this pattern with a generated name to move the argument into \
            the locked body, so the attribute below distlock's may log the entire argument; move \
            that attribute above distlock's, or use a plain parameter name instead of a pattern"
)]
pub const fn pattern_is_hidden() {}

/// Warns that a key contains a request ID in addition to the ID of the work.
#[deprecated(
    note = "the key contains a request ID, so a retry with a new request ID would use a different \
            key and repeat the work. Use an ID that is unique to the operation and stays the same \
            across retries, such as the refund's ID in your database. If this ID already works \
            that way, rename it to `idempotency_key`"
)]
pub const fn key_has_a_request_id() {}

/// Warns that a compared parameter has a new value in each retry.
#[deprecated(
    note = "if this value changes in a retry, the retry fails with `DifferentRequest` until the \
            saved result expires, and after that the work runs again. If the value doesn't affect \
            what work is done, move it to `skip(..)`. If a new value means new work, name it \
            `idempotency_key` and put it in the key. Note that after you change the key, earlier \
            calls are no longer recognized"
)]
pub const fn parameter_differs_in_a_retry() {}

/// Warns that `definite = _` treats every error as definite.
#[deprecated(
    note = "this pattern treats every error, even a timeout, as proof that the function had no \
            effect, so a retry could repeat the work. List only the errors that prove nothing \
            happened, as in `definite = PayError::Declined`. If that is true of every error, \
            write `definite = _ if true`"
)]
pub const fn every_error_is_definite() {}

/// Warns that `settle` is shorter than a second.
#[deprecated(
    note = "`settle` is less than a second, and the work can run twice if an interrupted request \
            takes effect after that time. Set `settle` to your provider's timeout plus the time \
            it takes for a change to appear in lookups, as in `settle = \"2m\"`. If you do want \
            less than a second, pass a `Duration`"
)]
pub const fn settle_is_tiny() {}

/// Warns about a cron expression that runs every minute of an hour, such as `* 2 * * *`.
#[deprecated(
    note = "`*` in the minute field runs the job 60 times in each matching hour; use `0` to run \
            it once, or `0-59` if you do want it to run every minute"
)]
pub const fn job_runs_each_minute() {}

/// Warns about a cron expression that runs every second of a minute, such as `* 0 2 * * *`.
#[deprecated(
    note = "`*` in the seconds field runs the job 60 times in each matching minute; use `0` to \
            run it once, or `0-59` if you do want it to run every second"
)]
pub const fn job_runs_each_second() {}
