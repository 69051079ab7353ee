//! Classifies MySQL errors by whether the request may have run and whether a retry could succeed.

use mysql_async::{DriverError, Error, IoError, ServerError};

use crate::builtin::net::certificates::hint;
use crate::builtin::net::tls::is_about_certificates;
use crate::store::{Cause, StoreError};
use crate::types::advice::Advice;

/// The error code of a Galera node that has no quorum, or is still joining.
pub(super) const NOT_READY: u16 = 1047;

/// Converts a driver error into a store error.
pub(super) fn explain(error: Error, server: &str) -> StoreError {
    let text = format!(
        "the connection to {server} failed ({})",
        error.to_string().replace("Input/output error: ", "")
    );

    match &error {
        Error::Server(reply) => classify(reply, server),
        Error::Io(IoError::Io(cause)) if !is_about_certificates(cause) => {
            StoreError::interrupted(text)
        }
        Error::Driver(DriverError::ConnectionClosed) => StoreError::interrupted(text),
        Error::Driver(DriverError::NoClientSslFlagFromServer) => StoreError::permanent(format!(
            "{server} doesn't support TLS, but the URL or a certificate option requires TLS"
        )),
        Error::Io(_) | Error::Driver(DriverError::CleartextPluginDisabled) => {
            StoreError::permanent(format!("{text}{}", hint(&text)))
        }
        _ => StoreError::unanswered(text),
    }
    .with_source(error)
}

/// Like [`explain`], but for login errors. Recognizes the different errors that the driver returns
/// for an unsupported authentication plugin.
pub(super) fn explain_login(error: Error, server: &str) -> StoreError {
    match error {
        Error::Driver(
            DriverError::UnknownAuthPlugin { .. } | DriverError::UnexpectedPacket { .. },
        ) => StoreError::permanent(format!(
            "{server} requested an authentication method that distlock doesn't support; check the \
             user name and the user's authentication plugin"
        ))
        .with_source(error),
        // `log_in` couldn't find a crypto provider.
        Error::Other(cause) if cause.is::<crate::LockError>() => {
            StoreError::permanent(cause.to_string())
        }
        error => explain(error, server),
    }
}

/// Returns the error for a server that can't parse the statements that set up a session.
pub(super) fn explain_syntax_error(
    server: &str,
    version: (u16, u16, u16),
    message: &str,
) -> StoreError {
    // MySQL has no version 10 or 11, so a server with such a version must be MariaDB.
    let is_old = version < (8, 0, 22) || ((10, 0, 0)..(10, 6, 0)).contains(&version);

    let (major, minor, patch) = version;
    StoreError::permanent(if is_old {
        format!(
            "{server} runs version {major}.{minor}.{patch}, which doesn't support `SKIP LOCKED`; \
             distlock requires at least MySQL 8.0.22 or MariaDB 10.6"
        )
    } else {
        format!(
            "{server} returned an error: {message} (1064); if you use a proxy, it must forward \
             multi-statement requests (for MySQL Router, turn off connection sharing)"
        )
    })
}

/// Returns whether a connection attempt failed even though the server is up, either with a
/// permanent error or because of the connection limit.
pub(super) fn is_refusal(error: &StoreError) -> bool {
    !error.is_transient() || error.is(Cause::ConnectionLimit)
}

/// Returns the error for a read-only server.
pub(super) fn read_only(server: &str) -> StoreError {
    StoreError::transient(format!(
        "{server} is read-only and may be a replica; connect to the primary"
    ))
}

/// Converts an error reply from the server, based on its code or SQLSTATE class.
fn classify(
    ServerError {
        code,
        message,
        state,
    }: &ServerError,
    server: &str,
) -> StoreError {
    let text = format!("{server} returned an error: {message} ({code})");
    match code {
        // The table is missing.
        1146 => StoreError::permanent(format!(
            "distlock's table is missing from {server} ({message}); {} once to create it",
            Advice::Migrate
        )),
        // An unknown column.
        1054 => StoreError::permanent(format!(
            "{text}; the columns of the `distlock_records` table have been altered"
        )),
        // A missing privilege.
        1142 | 1143 => StoreError::permanent(format!(
            "{text}; the database user needs SELECT, INSERT, UPDATE and DELETE on \
             `distlock_records`, and CREATE to run `migrate`"
        ))
        .because(
            ["UPDATE", "DELETE"]
                .iter()
                .any(|right| message.contains(right))
                .then_some(Cause::IncompleteRights),
        ),
        // A lock wait timeout.
        1205 => StoreError::transient(format!(
            "{text}; another session, such as a backup, has locked distlock's table"
        )),
        // A deadlock. The server has rolled back the transaction.
        1213 => StoreError::transient(text).because(Cause::LockTimeout),
        // The server or the transaction is read-only.
        1290 | 1792 | 1836 => StoreError::transient(format!("{text}; connect to the primary")),
        // The request exceeds `max_allowed_packet`.
        1153 => StoreError::permanent(format!("{text}; set `max_allowed_packet` to 4 MiB or more")),
        // The server or the user has reached a connection or resource limit.
        1040 | 1203 | 1226 => StoreError::transient(text).because(Cause::ConnectionLimit),
        &NOT_READY => StoreError::transient(format!("{text}; this node may have lost its quorum")),
        // A full disk.
        1114 => StoreError::transient(text),
        // The server rejects the host, account or password, requires TLS, or has
        // `binlog_format = STATEMENT`.
        1129 | 1130 | 1820 | 1862 | 3118 | 3955 | 4151 | 3159 | 1665 => StoreError::permanent(text),
        // Invalid data, failed logins, missing databases or privileges, and exceptions raised by
        // triggers.
        _ if ["22", "23", "28", "42", "45"]
            .iter()
            .any(|class| state.starts_with(class)) =>
        {
            StoreError::permanent(text)
        }
        // The request may have run: the server is closing our connection, or the commit failed
        // partway through.
        _ => StoreError::interrupted(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_syntax_error_blames_the_version_only_on_an_old_server() {
        for (version, cause) in [
            ((5, 7, 44), "doesn't support `SKIP LOCKED`"),
            ((10, 5, 9), "doesn't support `SKIP LOCKED`"),
            ((9, 6, 0), "near ';' (1064); if you use a proxy"),
            ((10, 11, 0), "near ';' (1064); if you use a proxy"),
        ] {
            let error = explain_syntax_error("MySQL", version, "near ';'").to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
