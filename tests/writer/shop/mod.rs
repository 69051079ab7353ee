//! A small application that stores every kind of data, and checks the data that another version of
//! distlock has stored for it.
//!
//! Both the writer and `tests/it` compile this module. For a release that predates a feature,
//! `cargo xtask freeze` sets a flag such as `before = "marks"`.
//!
//! The data consists of named *parts*. The fixtures contain the parts as they are written here, so
//! add a new part instead of changing one.
#![allow(unexpected_cfgs, reason = "only the writer's build sets `before`")]

#[cfg(not(before = "http"))]
mod http;
#[cfg(not(before = "jobs"))]
mod jobs;
pub(crate) mod locks;
#[cfg(not(before = "marks"))]
pub(crate) mod marks;
#[cfg(not(before = "once"))]
mod once;
mod results;

// Of all releases, only the latest one has to check what today's code writes.
#[cfg(not(before = "stacks"))]
mod checks;

use std::time::Duration;

use distlock::{LockGuard, LockManager};

#[cfg(not(before = "stacks"))]
pub(crate) use self::checks::check;
use super::AUTHOR;

pub(crate) const MINUTE: Duration = Duration::from_secs(60);
/// Long enough for a slow machine, and shorter than the tests' ZooKeeper sessions.
pub(crate) const TTL: Duration = Duration::from_mins(8);
const DAY: Duration = Duration::from_hours(24);

/// Writes every part that this version supports on this store. Returns the names of the parts, and
/// the locks that are still held.
pub(crate) async fn write(locks: &LockManager, url: &str) -> (Vec<String>, Vec<LockGuard>) {
    let is_on = |stores: &[&str]| stores.iter().any(|store| url.starts_with(store));
    let mut parts = Vec::new();
    let mut write = async |name: &str, part: Part<'_>| {
        locks.scope(part).await;
        parts.push(name.to_owned());
    };

    write("results", Box::pin(results::write())).await;
    if is_on(&["etcd"]) {
        write("long-result", Box::pin(results::write_long_result())).await;
    }

    #[cfg(not(before = "once"))]
    write("once", Box::pin(once::write())).await;
    // The list is large, and its format is the same on every store.
    #[cfg(not(before = "once"))]
    if is_on(&["redis"]) {
        write("long-keys", Box::pin(results::write_long_keys(locks))).await;
    }
    #[cfg(not(before = "stacks"))]
    write("stacks", Box::pin(once::write_stacks(locks))).await;

    #[cfg(not(before = "marks"))]
    write("marks", Box::pin(marks::write(locks))).await;
    #[cfg(not(before = "checks"))]
    write("checked-mark", Box::pin(marks::write_checked(locks))).await;

    #[cfg(not(before = "jobs"))]
    write("job", Box::pin(jobs::write(locks))).await;
    #[cfg(not(before = "pauses"))]
    write("paused-job", Box::pin(jobs::write_paused(locks))).await;
    #[cfg(not(before = "pauses"))]
    write("cron-job", Box::pin(jobs::write_cron(locks))).await;

    #[cfg(not(before = "http"))]
    write("response", Box::pin(http::write(locks, "receipt"))).await;
    #[cfg(not(before = "streams"))]
    write("stream", Box::pin(http::write(locks, "stream"))).await;

    #[cfg(not(before = "tickets"))]
    if !is_on(&["etcd", "zookeeper", "kubernetes"]) {
        parts.push(format!("ticket={}", locks::suspend(locks).await));
    }

    let mut guards = vec![locks::hold(locks).await];
    parts.push("lock".to_owned());
    if !is_on(&["kubernetes"]) {
        guards.extend(locks::share(locks).await);
        parts.push("shared-locks".to_owned());
    }
    (parts, guards)
}

type Part<'a> = std::pin::Pin<Box<dyn Future<Output = ()> + 'a>>;

/// Returns a result that names its author.
fn signed(what: impl std::fmt::Display) -> String {
    format!("{what} by {AUTHOR}")
}
