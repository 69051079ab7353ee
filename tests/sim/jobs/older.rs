//! Tests that jobs read the records that other versions of distlock have left in the store.

use serde_json::{Value, json};

use super::traps::{hourly, script};
use super::*;
use crate::types::key::Key;
use crate::types::options::Options;

/// Deletes one of a job's records, and returns whether it existed.
pub(super) async fn delete_record(locks: &LockManager, key: &str) -> bool {
    let key = Key::new(key.to_owned()).unwrap();
    locks.engine.forget(&key).await.unwrap()
}

/// Returns the saved value of a key. If there is none, saves `value`.
pub(super) async fn get_or_save(locks: &LockManager, key: &str, value: Value) -> Value {
    let request = locks
        .lock(key)
        .with(Options::own_record)
        .wait(MINUTE)
        .idempotent(365 * PERIOD)
        .name("work");
    let save = async { Ok::<_, LockError>(value) };
    request.name("distlock job").run(save).await.unwrap()
}

fn seconds(minute: u32) -> u64 {
    (BEGINNING + minute * MINUTE).as_secs()
}

/// Returns the status record that an older version writes after a failed run at `minute`.
fn status_after(minute: u32) -> Value {
    let (since, due) = (seconds(0), seconds(minute));
    json!({
        "schedule": "every 3600s", "since": since, "schedules": { "every 3600s": since },
        "era": 208, "reached": due, "done": due,
        "last": { "result": "failed", "ended": due + 3, "error": "no paper", "due": due },
    })
}

#[test]
fn job_state_saved_by_an_older_version_is_read_from_the_status_key_or_its_backup() {
    for key in ["job@status", "job@copy"] {
        script(async |world| {
            until(125 * MINUTE).await;
            let save = async move |locks| get_or_save(&locks, key, status_after(60)).await;
            world.operate(save).await;
            assert_eq!(world.status().await.last_error.unwrap(), "no paper");
            world.join(0, hourly(), SECOND).await;
            assert_eq!(world.dues_at(130).await, [120]);
            assert_eq!(world.history().await, [(60, Failed), (120, Succeeded)]);
        });
    }
}

#[test]
fn an_outcome_saved_by_an_older_version_is_not_repeated() {
    script(async |world| {
        world.join(0, hourly(), SECOND).await;
        let outcome = |minute| {
            let (key, ended) = (format!("job@{}", seconds(minute)), seconds(minute));
            let own = json!({ "result": "failed", "ended": ended, "error": "no paper" });
            world.operate(async move |locks| get_or_save(&locks, &key, own).await)
        };
        until(59 * MINUTE).await;
        outcome(60).await;
        assert_eq!(world.dues_at(121).await, [120]);
        assert_eq!(outcome(120).await["result"], "succeeded");
    });
}

#[test]
fn a_change_to_the_state_preserves_unknown_fields() {
    script(async |world| {
        let mut status = status_after(0);
        status["unknown"] = json!(7);
        let save = async move |locks| get_or_save(&locks, "job@status", status).await;
        world.operate(save).await;

        world.pause(None).await;
        assert!(world.status().await.pause.is_some());
        let read = async |locks| get_or_save(&locks, "job@status", Value::Null).await;
        assert_eq!(world.operate(read).await["unknown"], 7);
    });
}

#[test]
fn a_job_keeps_running_despite_corrupt_state() {
    let far = u64::MAX;
    let skip = json!({ "due": seconds(0), "result": "skipped", "count": far, "ended": far });
    for (member, garbage) in [
        (
            "running",
            json!({ "due": seconds(0) * 1_000, "result": "running" }),
        ),
        ("trigger", json!({ "trigger": far, "result": "queued" })),
        ("pause", Value::Null),
        ("history", json!([7, skip])),
        ("reached", json!(far)),
        ("last", json!("text")),
    ] {
        script(async |world| {
            let mut status = status_after(0);
            status[member] = garbage.clone();
            world
                .operate(async move |locks| get_or_save(&locks, "job@status", status).await)
                .await;
            world.join(0, hourly(), SECOND).await;
            assert_eq!(world.dues_at(125).await, [60, 120], "{member}");
        });
    }
}
