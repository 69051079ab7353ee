//! Checks etcd's version, members and compaction for `distlock doctor`.

use std::time::Duration;

use super::Client;
use super::messages::{Alarms, Members, Range, Status, Txn};
use crate::builtin::Result;
use crate::store::{Cause, Finding};

/// The number of revisions at which an uncompacted history triggers a warning.
const LONG_HISTORY: i64 = 10_000;

pub(super) async fn diagnose(client: &Client, time: Duration) -> Vec<Finding> {
    let version = client
        .call("/etcdserverpb.Maintenance/Status", &(), time)
        .await
        .map(version);

    let members = client
        .call("/etcdserverpb.Cluster/MemberList", &(), time)
        .await;
    let members = members.map(|Members { members }| {
        let voters = members.iter().filter(|one| !one.is_learner).count();
        let growth = "add each with `etcdctl member add --learner`, and promote it once it runs, \
            because adding a voter directly can block all writes";
        Finding::of_quorum(voters, members.len(), client.target.hosts.len(), growth)
    });

    let checked = [
        (
            "version",
            or_forbidden(version, "version", "endpoint status"),
        ),
        ("replicas", or_forbidden(members, "replicas", "member list")),
        ("compaction", compaction(client, time).await),
    ];
    let judged = checked.map(|(check, finding)| {
        finding.unwrap_or_else(|error| {
            Finding::unknown(
                check,
                error.to_string(),
                "check this manually with `etcdctl`",
            )
        })
    });
    judged
        .into_iter()
        .chain([client.target.transport()])
        .collect()
}

/// Explains a denied request about the cluster itself. The error's own advice is to grant a
/// permission on distlock's keys, which wouldn't help with such a request.
fn or_forbidden(finding: Result<Finding>, check: &'static str, command: &str) -> Result<Finding> {
    match finding {
        Err(error) if error.is(Cause::Forbidden) => Ok(Finding::unknown(
            check,
            "only an administrator may read this from etcd, and locks don't need that permission",
            format!("ask an administrator to run `etcdctl {command}`"),
        )),
        finding => finding,
    }
}

/// Checks the version. After a crash, 3.5.0 to 3.5.2 may lose a write on one member.
fn version(Status { version }: Status) -> Finding {
    if ["3.5.0", "3.5.1", "3.5.2"].contains(&version.as_str()) {
        return Finding::error(
            "version",
            format!("etcd {version}"),
            "upgrade to 3.5.3 or later",
        );
    }

    Finding::of_version("etcd", &version, "3.4.20")
}

/// Checks that etcd has no alarms and compacts its history. etcd doesn't report its command-line
/// flags, so we detect compaction by reading the first revision. That read fails once the history
/// has been compacted.
async fn compaction(client: &Client, time: Duration) -> Result<Finding> {
    let fix = "run etcd with `--auto-compaction-retention=1h` (all clients lose access to \
        compacted revisions)";

    // Ignore errors, because newer versions of etcd allow only root to list alarms. An alarm would
    // still show up in the error of an acquisition.
    let alarms: Alarms = client
        .call("/etcdserverpb.Maintenance/Alarm", &(), time)
        .await
        .unwrap_or_default();
    if !alarms.alarms.is_empty() {
        let fix = format!(
            "find the cause with `etcdctl alarm list`; if etcd is out of space, {fix}, then \
             compact the history, defragment the database and disarm the alarm"
        );
        return Ok(Finding::error(
            "compaction",
            "etcd has raised an alarm and is rejecting writes",
            fix,
        ));
    }

    let first = Txn::of(vec![
        Range {
            revision: 1,
            ..client.layout.base()
        }
        .get(),
    ]);
    let revision = match client.txn(&first, time).await {
        Err(error) if error.is(Cause::Compacted) => {
            return Ok(Finding::ok(
                "compaction",
                "etcd's history has been compacted",
            ));
        }
        answer => answer?.revision(),
    };

    Ok(if revision < LONG_HISTORY {
        Finding::ok(
            "compaction",
            format!("etcd has only {revision} revisions, so compaction isn't needed yet"),
        )
    } else {
        let found = format!(
            "etcd has {revision} revisions and has never been compacted; if its database fills \
             up, locks can't be acquired"
        );
        Finding::warning("compaction", found, fix)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::StoreError;

    #[test]
    fn only_a_denied_request_refers_the_user_to_an_administrator() {
        let denied = StoreError::permanent("grant `readwrite`").because(Cause::Forbidden);
        let finding = or_forbidden(Err(denied), "version", "endpoint status").unwrap();
        let text = format!("{finding:?}");
        assert!(
            text.contains("administrator") && !text.contains("readwrite"),
            "{text}"
        );

        let late = StoreError::unanswered("no answer");
        assert!(or_forbidden(Err(late), "version", "endpoint status").is_err());
    }
}
