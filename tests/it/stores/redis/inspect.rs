//! Helpers for inspecting a server's state.

use harness::monitor::Monitor;

use super::*;

/// Returns the Redis key of a lock.
pub(crate) fn redis_key(key: &str) -> String {
    format!("lock:{{{key}}}")
}

pub(super) fn queue_of(key: &str) -> String {
    format!("{}:line", redis_key(key))
}

pub(super) fn reservation_of(key: &str) -> String {
    format!("{}:reserved", redis_key(key))
}

pub(super) fn result_of(key: &str) -> String {
    format!("{}:result", redis_key(key))
}

/// Returns the fencing token that a server would issue if its clock were several hours ahead.
pub(crate) fn future_token() -> u64 {
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap();
    u64::try_from((now + Duration::from_hours(6)).as_micros()).unwrap()
}

/// Returns the commands that clients have sent for a lock. Commands that scripts ran on the server
/// are excluded.
pub(crate) async fn commands_for(monitor: &Monitor<'_>, key: &str) -> Vec<String> {
    let mut lines = monitor.lines_with(&[&redis_key(key)]).await;
    lines.retain(|line| !line.contains(" lua]"));
    lines
}

/// Waits until the lock's Redis key is gone.
pub(crate) async fn until_free(server: &Server, key: &str) {
    let name = redis_key(key);
    eventually(&format!("`{name}` to be freed"), || async {
        !server.exists(&name).await
    })
    .await;
}

/// Waits until a lock's expiry is extended. Panics if the lock is gone.
pub(super) async fn until_renewed(server: &Server, key: &str) {
    let expiry = async || {
        let expiry = server.expiry(&redis_key(key)).await;
        assert!(expiry > 0, "`{key}` is gone, or never expires: {expiry}");
        expiry
    };
    let before = expiry().await;
    eventually("a renewal", async || expiry().await > before + 100).await;
}

pub(super) async fn until_waiters(server: &Server, key: &str, count: u64) {
    let length = cmd("ZCOUNT").arg(queue_of(key)).arg(0).arg("+inf").clone();
    eventually(&format!("{count} waiters"), async || {
        server.query::<u64>(&length).await.unwrap() == count
    })
    .await;
}

/// Waits until only fencing counters are left.
pub(super) async fn until_empty(server: &Server) {
    eventually("an empty server", async || {
        server
            .keys()
            .await
            .iter()
            .all(|key| key.ends_with(":fence"))
    })
    .await;
}

/// Returns the unexpired holders of a shared lock. Members with scores of 1e15 or more are permit
/// counters.
pub(super) async fn shares(server: &Server, key: &str) -> Vec<String> {
    server
        .query(
            cmd("ZRANGEBYSCORE")
                .arg(redis_key(key))
                .arg(time(server).await)
                .arg("(1e15"),
        )
        .await
        .unwrap()
}

/// The server's clock, in milliseconds.
pub(super) async fn time(server: &Server) -> i64 {
    let (seconds, micros): (i64, i64) = server.query(&cmd("TIME")).await.unwrap();
    seconds * 1_000 + micros / 1_000
}

/// Returns a number from `INFO`.
pub(super) async fn statistic(server: &Server, name: &str) -> u64 {
    let info = server.info("default").await.unwrap();
    info.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok())
        .unwrap()
}

pub(super) async fn channels(server: &Server) -> Vec<String> {
    server
        .query(cmd("PUBSUB").arg("CHANNELS").arg("lock:*"))
        .await
        .unwrap()
}
