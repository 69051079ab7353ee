//! Classifies PostgreSQL errors by whether the request may have run and whether a retry could
//! succeed.

use std::error::Error as _;

use tokio_postgres::Error;
use tokio_postgres::error::{DbError, Severity, SqlState};

use crate::builtin::net::certificates;
use crate::builtin::net::ports::blame_port;
use crate::store::{Cause, StoreError};
use crate::types::advice::Advice;

/// Converts a driver error into a store error, for a request that was already sent.
pub(crate) fn explain(error: Error, address: &str) -> StoreError {
    let explained = match error.as_db_error() {
        Some(reply) => classify(reply, address),
        None if error.is_closed() => {
            StoreError::interrupted(format!("the connection to {address} was closed"))
        }
        None => {
            let cause = error
                .source()
                .map_or_else(|| error.to_string(), ToString::to_string);
            StoreError::unanswered(format!("the connection to {address} failed ({cause})"))
        }
    };
    explained.with_source(error)
}

/// Converts the error from a failed connection attempt. No request was sent, so the error is never
/// classified as unanswered.
pub(super) fn explain_connect(
    error: Error,
    config: &tokio_postgres::Config,
    address: &str,
) -> StoreError {
    let has_line_break = matches!(config.get_password(), Some([.., b'\r' | b'\n']));
    if has_line_break && error.code() == Some(&SqlState::INVALID_PASSWORD) {
        let text = format!(
            "{address} rejected the password, which ends in a line break; remove the line break \
             from the password"
        );
        return StoreError::permanent(text).with_source(error);
    }

    // Some clients decode `+` as a space. Like libpq, we don't, because a value may contain a `+`.
    if let Some(reply) = error.as_db_error()
        && reply.message().contains('+')
        && config.get_options().is_some_and(|text| text.contains('+'))
        && let rejection = classify(reply, address)
        && !rejection.is_transient()
    {
        let text =
            format!("{rejection}; in the URL's `options`, write a space as `%20` instead of `+`");
        return StoreError::permanent(text).with_source(error);
    }

    let cause = error.source().map(ToString::to_string);
    // If no user is given, the driver looks up the process's user name, and passes on any error
    // from that lookup.
    let is_unknown_user = |cause: &String| {
        ["Null record", "No such file"]
            .iter()
            .any(|text| cause.contains(text))
    };
    if config.get_user().is_none() && cause.as_ref().is_some_and(is_unknown_user) {
        let text = format!(
            "the URL doesn't specify a user for {address}, and the operating system user name \
             could not be determined; add a user, as in `postgres://user@host/database`"
        );
        return StoreError::permanent(text).with_source(error);
    }

    match cause {
        Some(cause) if error.as_db_error().is_none() => {
            let mut text = format!(
                "failed to connect to {address} ({error}: {cause}){}",
                certificates::hint(&cause)
            );
            if cause.contains("not valid for name") {
                text += "; if your CA signs only this server's certificate, you can instead set \
                         `cacert` and `sslmode=verify-ca`, which doesn't check the name";
            }

            let needs_fix = cause.contains("certificate")
                || error
                    .source()
                    .is_some_and(<dyn std::error::Error>::is::<crate::LockError>)
                || cause.contains("password")
                || cause.contains("TLS");
            if needs_fix {
                StoreError::permanent(text)
            } else {
                StoreError::transient(blame_port("PostgreSQL", address, text))
            }
            .with_source(error)
        }
        _ => explain(error, address).nothing_done(),
    }
}

pub(super) fn is_connection_limit(error: &StoreError) -> bool {
    error.is(Cause::ConnectionLimit)
}

pub(super) fn is_lock_timeout(error: &StoreError) -> bool {
    error.is(Cause::LockTimeout)
}

/// Returns whether the server replied with this SQLSTATE.
pub(super) fn has_code(error: &StoreError, code: &SqlState) -> bool {
    db_error(error).is_some_and(|reply| reply.code() == code)
}

/// Returns the server's error reply, if that is the source of `error`.
pub(super) fn db_error(error: &StoreError) -> Option<&DbError> {
    error.source()?.downcast_ref::<Error>()?.as_db_error()
}

/// Converts an error reply from the server, using its SQLSTATE to choose both the advice and the
/// kind of error.
fn classify(reply: &DbError, address: &str) -> StoreError {
    let code = reply.code();
    let message = reply.message();
    let text = format!("{address} returned an error: {message} ({})", code.code());
    let text = match *code {
        SqlState::UNDEFINED_TABLE
        | SqlState::UNDEFINED_FUNCTION
        | SqlState::UNDEFINED_COLUMN
        | SqlState::INVALID_COLUMN_REFERENCE
        | SqlState::INVALID_SCHEMA_NAME => format!(
            "distlock's tables are missing or outdated on {address} ({message}); {} once, or run \
             the SQL from `distlock::postgres::migration`",
            Advice::Migrate
        ),
        SqlState::INSUFFICIENT_PRIVILEGE if message.contains("row-level security") => {
            format!(
                "{text}; the database user must own the table, or have a policy that allows \
                 access to all rows"
            )
        }
        SqlState::INSUFFICIENT_PRIVILEGE => format!(
            "the database user is missing a privilege on {address} ({message}); grant CONNECT on \
             the database, USAGE on the schema, EXECUTE on distlock's functions, and SELECT, \
             INSERT, UPDATE and DELETE on distlock's tables"
        ),
        SqlState::READ_ONLY_SQL_TRANSACTION => {
            format!("{address} takes no writes because it is a standby or is read-only: {message}")
        }
        SqlState::LOCK_NOT_AVAILABLE => {
            return StoreError::transient(format!(
                "{text}; another transaction has locked a row or table that distlock needs"
            ))
            .because(Cause::LockTimeout);
        }
        SqlState::CHARACTER_NOT_IN_REPERTOIRE => {
            format!("{address} can't store a string that contains a NUL character: {message}")
        }
        _ if code == &SqlState::TOO_MANY_CONNECTIONS
            || message.contains("no more connections allowed") =>
        {
            return StoreError::transient(format!(
                "{text}; lower `pool_size`, or raise the server's connection limit (each lock \
                 manager needs at least two connections)"
            ))
            .because(Cause::ConnectionLimit);
        }
        _ => text,
    };

    match *code {
        // The server may crash while it commits, for example because its disk is full.
        _ if reply.parsed_severity() == Some(Severity::Panic) => StoreError::unanswered(text),
        // The server is closing our connection, possibly after running the request.
        SqlState::ADMIN_SHUTDOWN | SqlState::CRASH_SHUTDOWN | SqlState::IDLE_SESSION_TIMEOUT => {
            StoreError::interrupted(text)
        }
        // PgBouncer uses the same code for all its errors, so check the message.
        SqlState::PROTOCOL_VIOLATION if message.contains("authentication failed") => {
            StoreError::permanent(text)
        }
        // A pooler has lost its connection to the server, perhaps after the commit.
        _ if code.code().starts_with("08") => StoreError::interrupted(text),
        // A retry won't fix these errors: bugs in our own SQL, wrong passwords, missing databases
        // or schemas, exceeded limits, and exceptions raised by triggers.
        _ if ["0A", "22", "23", "28", "3D", "3F", "42", "54", "DL", "P0"]
            .iter()
            .any(|class| code.code().starts_with(class)) =>
        {
            StoreError::permanent(text)
        }
        _ if is_rolled_back(code, reply.routine().is_some()) => StoreError::transient(text),
        // A pooler or a compatible database may send any other code after the commit.
        _ => StoreError::unanswered(text),
    }
}

/// Returns whether a code is known to mean that the server rejected the request or rolled it back,
/// for a reason that may pass.
///
/// `has_routine` means that the error names the server's routine that raised it. A pooler's own
/// errors don't.
fn is_rolled_back(code: &SqlState, has_routine: bool) -> bool {
    let is_in = |starts: &[&str]| starts.iter().any(|start| code.code().starts_with(start));
    if code == &SqlState::T_R_STATEMENT_COMPLETION_UNKNOWN {
        return false;
    }

    // These are a read-only or failed transaction, a missing prepared statement, a conflict, a lack
    // of resources, an object that is in use, a cancellation, and a server that is starting.
    let is_known = is_in(&["25", "26", "40", "53", "55", "57014", "57P03"]);

    // The server also rolls back a statement that raises any other error, such as a trigger's own
    // code. Only a shutdown, a system error or an internal error can come after the commit.
    is_known || has_routine && !is_in(&["57", "58", "XX000"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_error_codes_prove_a_rollback() {
        for code in ["25006", "40001", "40P01", "53100", "57014", "57P03"] {
            assert!(is_rolled_back(&SqlState::from_code(code), false), "{code}");
        }
        for code in ["40003", "57000", "58030", "XX000"] {
            assert!(!is_rolled_back(&SqlState::from_code(code), true), "{code}");
        }
        for code in ["27000", "XX001", "ZZ999"].map(SqlState::from_code) {
            assert!(is_rolled_back(&code, true) && !is_rolled_back(&code, false));
        }
    }
}
