//! Operator requests: listing keys and results, and the checks for `distlock doctor`.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use zookeeper_client::Error;

use super::connect::Ensemble;
use super::layout::key_of;
use super::session::Session;
use crate::builtin::coordination::Listed;
use crate::builtin::net::target::Target;
use crate::builtin::net::url::Host;
use crate::store::{Finding, MARK_SUFFIX};

/// Lists all keys that have a parent znode. ZooKeeper has no paging for the children of a znode.
pub(super) async fn keys(Session { client, layout, .. }: &Session) -> Result<Vec<Listed>, Error> {
    client.sync("/").await?;

    let mut keys = Vec::new();
    for name in client.list_children(&layout.root).await? {
        let path = format!("{}/{name}", layout.root);
        let key = match key_of(&name) {
            Some(key) => key,
            // The name is truncated, so the key is in the znode's data.
            None => match client.get_data(&path).await {
                Err(Error::NoNode) => continue,
                found => String::from_utf8_lossy_owned(found?.0),
            },
        };

        // Skip distlock's internal znodes. No key maps to their names.
        if layout.parent(&key) == path {
            keys.push(Listed { key, view: None });
        }
    }
    Ok(keys)
}

/// Lists the keys of the results in one folder, except those with a truncated name.
pub(super) async fn results(session: &Session, number: u8) -> Result<Vec<String>, Error> {
    let Session { client, layout, .. } = session;
    let synced = client.sync("/");
    let listed = client.list_children(&layout.folder(number));
    synced.await?;

    let names = match listed.await {
        Err(Error::NoNode) => Vec::new(),
        names => names?,
    };
    let (marks, mut keys): (Vec<_>, Vec<_>) = names
        .iter()
        .filter_map(|name| key_of(name))
        .partition(|key| key.ends_with(MARK_SUFFIX));

    // Every at-most-once call leaves an expired mark until the next sweep. Filter these out in
    // bulk, because the caller would read them one by one.
    let paths: Vec<_> = marks.iter().map(|key| layout.result(key)).collect();
    for (key, found) in marks.into_iter().zip(session.get_all(&paths).await?) {
        if found.is_some_and(|(data, stat)| session.decode(&data, &stat).is_some()) {
            keys.push(key);
        }
    }
    Ok(keys)
}

/// Checks the version, the number of voting servers, the session timeout and TLS.
pub(super) async fn diagnose(
    session: &Session,
    ensemble: &Ensemble,
    time: Duration,
) -> Vec<Finding> {
    let config = timeout(time, session.client.get_data("/zookeeper/config")).await;
    let replicas = match config {
        // A standalone server has an empty configuration.
        Ok(Ok((config, _))) => {
            let count = |text| {
                String::from_utf8_lossy(&config)
                    .matches(text)
                    .count()
                    .max(1)
            };
            Finding::of_quorum(
                count(":participant"),
                count("server."),
                ensemble.target.hosts.len(),
                "back up the data, reconfigure the existing servers first, and start one new \
                 server at a time, because empty servers that form a quorum erase all znodes",
            )
        }
        _ => Finding::unknown(
            "replicas",
            "failed to read the list of servers from `/zookeeper/config`",
            "check the list of servers in `zoo.cfg` manually",
        ),
    };

    let asked = ensemble.session_timeout;
    let granted = session.client.session_timeout();
    let session = if granted < asked {
        let found = format!(
            "ZooKeeper granted a session timeout of {granted:?} instead of the requested \
             {asked:?}, which lowers the maximum `ttl`"
        );
        Finding::warning(
            "session",
            found,
            "raise the server's `maxSessionTimeout` (in milliseconds), or lower \
             `?session_timeout=` in the URL and keep each `ttl` at least 5s below it",
        )
    } else {
        Finding::ok("session", format!("the session timeout is {granted:?}"))
    };

    vec![
        version(&ensemble.target, time).await,
        replicas,
        session,
        ensemble.target.transport(),
    ]
}

async fn version(target: &Target, time: Duration) -> Finding {
    if target.tls.is_none() {
        for host in &target.hosts {
            if let Ok(Some(version)) = timeout(time, ask_for_version(host)).await {
                return Finding::of_version("ZooKeeper", &version, "3.6");
            }
        }
    }

    Finding::unknown(
        "version",
        "the version is unknown, because distlock can only read it from a server that accepts \
         the `srvr` command without TLS",
        "make sure that the servers run ZooKeeper 3.6 or later",
    )
}

/// Asks a server for its version with `srvr`, the only four-letter command that is allowed by
/// default.
async fn ask_for_version(host: &Host) -> Option<String> {
    let mut stream = TcpStream::connect((host.name.as_str(), host.port))
        .await
        .ok()?;

    let mut answer = String::new();
    stream.write_all(b"srvr").await.ok()?;
    stream.take(4_096).read_to_string(&mut answer).await.ok()?;

    Some(
        answer
            .strip_prefix("Zookeeper version: ")?
            .split(['-', ',', '\n'])
            .next()?
            .to_owned(),
    )
}
