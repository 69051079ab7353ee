//! The compiler warnings that the attributes emit.
//!
//! A macro can only emit a warning by using a deprecated item, so the generated code calls one of
//! these functions.

/// Warns that an idempotent function runs in its caller's transaction.
#[deprecated(
    note = "this idempotent function runs in its caller's transaction, so after a rollback, \
            retries would receive the saved result of work that was undone. Begin and commit the \
            transaction inside the function, or add `lease = lease` and save the result in the \
            transaction with `distlock::postgres::save` or `sqlx_save!`. If this parameter isn't \
            a database transaction, add `#[allow(deprecated)]`"
)]
pub const fn result_survives_rollback() {}

/// Warns that `recover` uses the caller's transaction without saving its result there.
#[deprecated(
    note = "`recover` uses its caller's transaction, but its result is saved even if the caller \
            rolls back, so retries would succeed although its writes were undone. Pass the lease \
            to it, and call `distlock::postgres::save` or `sqlx_save!` before it returns `Some`. \
            If `recover` only reads, add `#[allow(deprecated)]` to the function"
)]
pub const fn recovery_survives_rollback() {}

/// Warns that a lock is released before the caller's transaction commits.
#[deprecated(
    note = "the lock is released when this function returns, before its caller commits this \
            transaction, so the next holder can read outdated data. Move the attribute to the \
            function that begins and commits the transaction. If that function already holds this \
            lock, or the lock doesn't protect the transaction's data, add `#[allow(deprecated)]`"
)]
pub const fn lock_is_released_before_commit() {}

/// Warns that an idempotent attribute is above `#[scheduled]`.
#[deprecated(
    note = "the attribute above this one saves the first run's result, so later runs of the job \
            would succeed without doing anything. A job already runs once for each due time, so \
            remove that attribute, or call a separate `#[once]` function whose key names the \
            period. If you do want to skip the later runs, add `#[allow(deprecated)]` to the function"
)]
pub const fn job_is_replayed() {}

/// Warns that an attribute has both `retry` and `wait`.
#[deprecated(
    note = "with `retry`, the call gives up when its retries run out (by default, after about \
            half a second for `retry = 3`), even if `wait` is longer. Remove `retry`, so that \
            `wait` decides. If you want both limits, add `#[allow(deprecated)]` to the function"
)]
pub const fn retry_overrides_wait() {}

/// Warns that an idempotent function computes its list of keys.
#[deprecated(
    note = "the result is saved under the first of these keys, so a retry that lists them in \
            another order (as a `HashSet` does) would repeat the work. Give this attribute one \
            key that identifies the work, such as `key = \"batch:<id>\"`, and lock the list with \
            `#[distributed_lock(keys = .., wait = \"30s\")]` below it. Note that after you change \
            the key, earlier calls are no longer recognized. If the first key always identifies \
            the work, add `#[allow(deprecated)]` to the function"
)]
pub const fn first_key_may_vary() {}

/// Warns that an idempotent function's key contains a hash set or a hash map.
#[deprecated(
    note = "the key uses this collection, whose order differs between calls, so a retry could use \
            a different key and repeat the work. Use a `BTreeSet` or a `BTreeMap`. If the key \
            doesn't depend on the order, add `#[allow(deprecated)]` to the function"
)]
pub const fn key_is_unordered() {}

/// Warns that another attribute sees a generated name instead of a parameter's pattern.
#[deprecated(
    note = "distlock has to replace this pattern with a generated name to move the argument into \
            the locked body, so the attribute below distlock's may log the entire argument; move \
            that attribute above distlock's, or use a plain parameter name instead of a pattern"
)]
pub const fn pattern_is_hidden() {}

/// Warns that a parameter isn't compared before a result is replayed.
#[deprecated(
    note = "this parameter is in neither the key nor the fingerprint, so a call with a different \
            value would receive the first call's result. Add the parameter to \
            `fingerprint = (..)`. Use `skip(..)` instead only if the parameter doesn't affect \
            what work is done (for example, a request ID)"
)]
pub const fn parameter_is_ignored() {}

/// Warns that a key contains the current time or a random value.
#[deprecated(
    note = "this value changes on every call, so a retry would use a different key and repeat the \
            work. Build the key from stable values, such as the order ID. If this is intended, \
            compute the value in the caller and pass it as a parameter"
)]
pub const fn key_differs_in_each_call() {}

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

/// Warns that `self` isn't compared in a `#[once]` method, although it may describe the request.
#[deprecated(
    note = "`self` isn't compared between calls, so a call with different data in `self` (such as \
            an amount) would receive the first call's result. If `self` is just a service, add it \
            to `skip(..)`. If its fields describe the work, list those fields and the parameters \
            in `fingerprint = (self.amount, ..)`. Note that after you change the fingerprint, \
            retries of earlier calls are rejected"
)]
pub const fn receiver_is_ignored() {}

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

/// Warns that an idempotent function returns `bool`.
#[deprecated(
    note = "`false` is saved and replayed like any other result, so a call that fails by \
            returning `false` never runs again; return a `Result` (such as `Result<bool, E>`) and \
            report failures as `Err`, which isn't saved"
)]
pub const fn failure_is_saved() {}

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
