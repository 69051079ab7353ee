//! Tests how jobs behave when the store rolls back to an earlier state, as Redis does when it
//! restarts from a snapshot.

use serde_json::Value;

use super::older::get_or_save;
use super::traps::{hourly, script};
use super::*;

impl World {
    pub(super) async fn snapshot(&self) -> Value {
        let read = async |locks| get_or_save(&locks, "job@status", Value::Null).await;
        self.operate(read).await
    }

    /// Restores the job's state from a snapshot, and deletes the outcome of the run at minute 60.
    pub(super) async fn go_back_to(&self, snapshot: Value) {
        let restore = async |locks: LockManager| {
            let outcome = format!("job@{}", (BEGINNING + HOUR).as_secs());
            for key in ["job@status", &outcome] {
                older::delete_record(&locks, key).await;
            }
            get_or_save(&locks, "job@status", snapshot).await;
        };
        self.operate(restore).await;
    }
}

#[test]
fn a_store_rollback_does_not_repeat_an_old_run() {
    for replicas in [1, 3] {
        script(async |world| {
            for name in 0..replicas {
                world.join(name, hourly(), 2 * MINUTE).await;
            }
            until(61 * MINUTE).await;
            let snapshot = world.snapshot().await;
            until(250 * MINUTE).await;
            world.go_back_to(snapshot).await;
            assert_eq!(world.dues_at(305).await, [60, 120, 180, 240, 300]);
            let expected = [60, 120, 180, 240, 300].map(|minute| (minute, Succeeded));
            assert_eq!(world.history().await, expected);
        });
    }
}

#[test]
fn a_pause_is_restored_after_a_store_rollback() {
    script(async |world| {
        world.join(0, hourly(), SECOND).await;
        until(70 * MINUTE).await;
        let snapshot = world.snapshot().await;
        world.pause(None).await;
        sleep(MINUTE).await;
        world.go_back_to(snapshot).await;
        assert_eq!(world.dues_at(185).await, [60]);
        assert!(world.status().await.pause.is_some());
    });
}

#[test]
fn a_pause_set_after_a_rollback_is_preserved() {
    script(async |world| {
        world.join(0, hourly(), SECOND).await;
        sleep(MINUTE).await;
        let snapshot = world.snapshot().await;
        until(130 * MINUTE).await;
        world.go_back_to(snapshot).await;
        world.pause(None).await;
        assert_eq!(world.dues_at(185).await, [60, 120]);
        assert_eq!(
            world.history().await[..2],
            [(60, Succeeded), (120, Succeeded)]
        );
    });
}

#[test]
fn an_indefinite_pause_stays_indefinite_after_a_store_rollback() {
    script(async |world| {
        world.join(0, hourly(), SECOND).await;
        until(70 * MINUTE).await;
        world.pause(Some(10 * MINUTE)).await;
        sleep(MINUTE).await;
        let snapshot = world.snapshot().await;
        world.pause(None).await;
        sleep(MINUTE).await;
        world.go_back_to(snapshot).await;
        assert_eq!(world.dues_at(185).await, [60]);
    });
}
