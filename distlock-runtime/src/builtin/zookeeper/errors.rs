//! Classifies the ZooKeeper client's errors.
//!
//! The classification says whether the request may have been applied, and whether a retry could
//! succeed.

use zookeeper_client::Error;

use crate::store::StoreError;

/// The server's error code for an ephemeral znode in a local session.
pub(super) const EPHEMERAL_ON_LOCAL_SESSION: i32 = -120;

/// Converts an error from the server `name` to a `StoreError`, and suggests a fix where possible.
/// After an unknown error, we assume that the request may have been applied.
pub(super) fn explain(error: Error, name: &str) -> StoreError {
    let text = format!("{name}: {error}");
    let with_fix = |fix| StoreError::permanent(format!("{text}; {fix}"));
    match error {
        // The client crate reports these for requests whose connection was dropped with its
        // runtime.
        Error::UnexpectedError(why)
            if why.starts_with("BUG") || why.starts_with("expect error state") =>
        {
            return StoreError::interrupted(format!("the connection to {name} was closed"));
        }
        Error::NoAuth => with_fix(
            "check the login credentials: either a znode under distlock's root belongs to a \
             different user, or the root's ACL doesn't grant the `crw` permissions",
        ),
        Error::AuthFailed => with_fix(
            "check the username, the password and the `auth` parameter; on ZooKeeper 3.9.6 and \
             later, `auth=sasl` requires `zookeeper.fips-mode=false`",
        ),
        Error::UnexpectedErrorCode(EPHEMERAL_ON_LOCAL_SESSION) => StoreError::permanent(format!(
            "{name} doesn't allow this session to create ephemeral znodes; if the server uses \
             `localSessionsEnabled`, also set `localSessionsUpgradingEnabled=true`, and use the \
             same settings on all servers"
        )),
        Error::InvalidAcl => with_fix(
            "the session is not authenticated, so check the URL's `auth` parameter and the \
             server's `authProvider` setting",
        ),
        Error::Unimplemented => with_fix("distlock needs ZooKeeper 3.6 or later"),
        Error::BadArguments(_) | Error::QuotaExceeded | Error::NoChildrenForEphemerals => {
            StoreError::permanent(text)
        }
        Error::Throttled
        | Error::NotReadOnly
        | Error::NoNode
        | Error::NodeExists
        | Error::NotEmpty
        | Error::BadVersion => StoreError::transient(text),
        // The client crate reports an I/O error as `Custom`.
        Error::ConnectionLoss | Error::Custom(_) => StoreError::interrupted(text),
        _ => StoreError::unanswered(text),
    }
    .with_source(error)
}
