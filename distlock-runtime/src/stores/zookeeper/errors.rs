//! What the client's errors say about a request: was it carried out, and may it succeed later?

use zookeeper_client::Error;

use crate::store::StoreError;

pub(super) const EPHEMERAL_ON_LOCAL_SESSION: i32 = -120;

pub(super) fn explain(error: Error, name: &str) -> StoreError {
    let text = format!("{name}: {error}");
    let with_fix = |fix| StoreError::permanent(format!("{text}; {fix}"));
    match error {
        // The crate says so of the requests whose connection was closed along with its runtime.
        Error::UnexpectedError(why)
            if why.starts_with("BUG") || why.starts_with("expect error state") =>
        {
            return StoreError::interrupted(format!("the connection to {name} was closed"));
        }
        Error::NoAuth => {
            with_fix("check the login: a znode below the root belongs to another identity")
        }
        Error::AuthFailed => with_fix(
            "check the user, the password and `auth`; from 3.9.6 on, `auth=sasl` needs \
             `zookeeper.fips-mode=false`",
        ),
        Error::UnexpectedErrorCode(EPHEMERAL_ON_LOCAL_SESSION) => StoreError::permanent(format!(
            "{name} allows our session no ephemeral znode; with `localSessionsEnabled`, set \
             `localSessionsUpgradingEnabled=true`"
        )),
        Error::InvalidAcl => {
            with_fix("the server has accepted no login; check `auth`, and its `authProvider`")
        }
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
        _ => StoreError::unanswered(text),
    }
    .with_source(error)
}
