//! What an operator asks of etcd.

use std::time::Duration;

use super::client::Client;
use super::layout::Layout;
use super::messages::{Alarms, Members, Range, Status, TimeToLive, Txn};
use crate::store::{Cause, Finding, SavedResult};
use crate::stores::coordination::{Listed, Reply};

/// How many nodes one request lists.
const PAGE: i64 = 2_000;

/// A history of this many revisions should have been compacted.
const LONG_HISTORY: i64 = 10_000;

/// Lists the keys that have nodes, from the name `from` on. It reads none of distlock's own keys, since results may be large.
pub(super) async fn keys(
    client: &Client,
    layout: &Layout,
    prefix: &str,
    from: &str,
    time: Duration,
) -> Reply<(Vec<Listed>, Option<String>)> {
    let mut ranges = layout.nodes_from(prefix, from).into_iter();
    let Some(range) = ranges.next() else { return Ok((Vec::new(), None)) };
    let found = client.get(Range { limit: PAGE, keys_only: true, ..range }, time).await?;
    let mut keys: Vec<_> = found.iter().filter_map(|node| layout.key_of(str::from_utf8(&node.key).ok()?)).collect();
    keys.dedup();
    let next = match found.last().filter(|_| i64::try_from(found.len()) == Ok(PAGE)) {
        Some(last) => Some(layout.after(&String::from_utf8_lossy(&last.key))),
        None => ranges.next().map(|range| range.key),
    };
    Ok((keys.into_iter().map(|key| Listed { key, view: None }).collect(), next))
}

/// Lists the keys that have a result, from the name `from` on.
pub(super) async fn results(
    client: &Client,
    layout: &Layout,
    prefix: &str,
    from: &str,
    time: Duration,
) -> Reply<(Vec<String>, Option<String>)> {
    let first = layout.result(prefix).key;
    let range = Range::between(first.as_str().max(from).to_owned(), format!("{first}{}", char::MAX));
    let found = client.get(Range { limit: PAGE, keys_only: true, ..range }, time).await?;
    let names: Vec<_> = found.iter().map(|result| String::from_utf8_lossy(&result.key)).collect();
    let next = names.last().filter(|_| i64::try_from(names.len()) == Ok(PAGE)).map(|last| format!("{last}\0"));
    let folder = layout.result("").key;
    Ok((names.iter().filter_map(|name| name.strip_prefix(&folder)).map(str::to_owned).collect(), next))
}

/// etcd rounds the rest of a lease down, so this adds a second.
pub(super) async fn saved(client: &Client, lease: i64, time: Duration) -> Reply<SavedResult> {
    let left: TimeToLive = client.call("/etcdserverpb.Lease/LeaseTimeToLive", &lease, time).await?;
    Ok(SavedResult::lasting((lease != 0).then(|| Duration::from_secs(left.seconds.max(0).unsigned_abs() + 1))))
}

pub(super) async fn diagnose(client: &Client, layout: &Layout, time: Duration) -> Vec<Finding> {
    let version = client.call("/etcdserverpb.Maintenance/Status", &(), time).await.map(version);
    let members = client.call("/etcdserverpb.Cluster/MemberList", &(), time).await;
    let members =
        members.map(|Members { members }| Finding::of_quorum(members.iter().filter(|one| !one.is_learner).count()));
    let checked = [("version", version), ("replicas", members), ("compaction", compaction(client, layout, time).await)];
    let judged = checked.map(|(check, finding)| {
        finding.unwrap_or_else(|error| Finding::unknown(check, error.to_string(), "look it up with `etcdctl`"))
    });
    judged.into_iter().chain([client.target.transport()]).collect()
}

/// After a crash, 3.5.0 to 3.5.2 may lose a write on one member.
fn version(Status { version }: Status) -> Finding {
    let is_lossy = ["3.5.0", "3.5.1", "3.5.2"].contains(&version.as_str());
    if is_lossy {
        return Finding::error("version", format!("etcd {version}"), "upgrade to 3.5.3 or later");
    }
    Finding::of_version("etcd", &version, "3.4.20")
}

/// etcd doesn't tell its flags. But without compaction, its first revision can still be read.
async fn compaction(client: &Client, layout: &Layout, time: Duration) -> Reply<Finding> {
    let fix = "run etcd with `--auto-compaction-retention=1h`";
    // Only root may ask in later versions. With an alarm, taking a lock fails and says why.
    let alarms: Alarms = client.call("/etcdserverpb.Maintenance/Alarm", &(), time).await.unwrap_or_default();
    if !alarms.alarms.is_empty() {
        let fix = format!("{fix}, then compact, defragment and disarm; `etcdctl alarm list` has the cause");
        return Ok(Finding::error("compaction", "etcd has raised an alarm, and takes no writes", fix));
    }
    let first = Txn::of(vec![Range { revision: 1, ..layout.base() }.get()]);
    Ok(match client.txn(&first, time).await.map(|answer| answer.revision()) {
        Err(error) if error.is(Cause::Compacted) => Finding::ok("compaction", "the history is compacted"),
        Err(error) => return Err(error),
        Ok(revision) if revision < LONG_HISTORY => {
            Finding::ok("compaction", format!("only {revision} revisions so far"))
        }
        Ok(revision) => {
            let found = format!("none of {revision} revisions was compacted; a full database takes no locks");
            Finding::warning("compaction", found, fix)
        }
    })
}
