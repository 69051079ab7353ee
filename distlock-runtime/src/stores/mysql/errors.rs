//! Classifies MySQL errors: may the request have been carried out, and may a retry succeed?

use mysql_async::{DriverError, Error, IoError, ServerError};

use crate::store::{Cause, StoreError};
use crate::stores::net::certificates::hint;
use crate::stores::net::tls::is_about_certificates;

/// Converts an error of the driver into a store error.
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
            "{server} has no TLS, and the URL or a certificate asks for it"
        )),
        Error::Io(_) | Error::Driver(DriverError::CleartextPluginDisabled) => {
            StoreError::permanent(format!("{text}{}", hint(&text)))
        }
        _ => StoreError::unanswered(text),
    }
    .with_source(error)
}

/// Like [`explain`], for a login. Recognizes the several ways in which the driver fails on an
/// authentication plugin that it lacks.
pub(super) fn explain_login(error: Error, server: &str) -> StoreError {
    match error {
        Error::Driver(
            DriverError::UnknownAuthPlugin { .. } | DriverError::UnexpectedPacket { .. },
        ) => StoreError::permanent(format!(
            "{server} asks for a login that distlock lacks; check the user's name and its \
                 authentication plugin"
        ))
        .with_source(error),
        error => explain(error, server),
    }
}

/// Returns whether a connection has failed although the server is up: permanently, or at the
/// connection limit.
pub(super) fn is_refusal(error: &StoreError) -> bool {
    !error.is_transient() || error.is(Cause::ConnectionLimit)
}

/// Returns the error for a read-only server.
pub(super) fn read_only(server: &str) -> StoreError {
    StoreError::transient(format!(
        "{server} is read-only, as a replica is; connect to the primary"
    ))
}

/// Converts an error reply of the server, by its code or SQLSTATE class.
fn classify(
    ServerError {
        code,
        message,
        state,
    }: &ServerError,
    server: &str,
) -> StoreError {
    let text = format!("{server} answered: {message} ({code})");
    match code {
        // The table is missing.
        1146 => StoreError::permanent(format!(
            "{server} has no table of distlock: call `LockManager::migrate` once ({message})"
        )),
        // An unknown column.
        1054 => StoreError::permanent(format!(
            "{text}; somebody has changed the columns of `distlock_records`"
        )),
        // A missing privilege.
        1142 | 1143 => StoreError::permanent(format!(
            "{text}; our user needs SELECT, INSERT, UPDATE and DELETE on `distlock_records`, and \
             CREATE for `migrate`"
        ))
        .because(
            ["UPDATE", "DELETE"]
                .iter()
                .any(|right| message.contains(right))
                .then_some(Cause::IncompleteRights),
        ),
        // A lock wait timeout.
        1205 => StoreError::transient(format!(
            "{text}; another session, such as a backup, has locked the table of distlock"
        )),
        // A deadlock, whose transaction is rolled back.
        1213 => StoreError::transient(text).because(Cause::LockTimeout),
        // The server or the transaction is read-only.
        1290 | 1792 | 1836 => StoreError::transient(format!("{text}; connect to the primary")),
        // The request exceeds `max_allowed_packet`.
        1153 => StoreError::permanent(format!("{text}; set it to 4 MiB or more")),
        // A limit on connections or resources, of the server or the user.
        1040 | 1203 | 1226 => StoreError::transient(text).because(Cause::ConnectionLimit),
        // A Galera node that isn't ready, and a full disk.
        1047 | 1114 => StoreError::transient(text),
        // A host, an account or a password that is refused, a server that needs TLS, and
        // `binlog_format = STATEMENT`.
        1129 | 1130 | 1820 | 1862 | 3118 | 3955 | 4151 | 3159 | 1665 => StoreError::permanent(text),
        // Wrong data, wrong logins, missing databases and rights, and exceptions of triggers.
        _ if ["22", "23", "28", "42", "45"]
            .iter()
            .any(|class| state.starts_with(class)) =>
        {
            StoreError::permanent(text)
        }
        // The server ends our connection, or the commit has failed halfway.
        _ => StoreError::interrupted(text),
    }
}
