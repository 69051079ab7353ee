//! Tests that distlock warns about mistakes, but not about deliberate choices.

use std::time::Duration;

use distlock::LockManager;
use harness::process::{Child, emit};
use tracing::Level;

use crate::events::{capture_logs, events_for, logs_containing};

/// Runs as a child process, and prints the number of warnings after `scope` and after `install`.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn install_in_memory(arguments: &[&str]) {
    capture_logs();
    let warnings = || logs_containing(Level::WARN, "kept in memory").len();
    let locks = match arguments {
        ["memory://"] => LockManager::connect("memory://").await.unwrap(),
        _ => LockManager::in_memory(),
    };

    drop(locks.scope(locks.lock("k").acquire()).await.unwrap());
    let in_scope = warnings();
    locks.install().unwrap();
    locks.install().unwrap_err();
    emit("warnings", format!("{in_scope} {}", warnings()));
}

#[tokio::test]
async fn installing_an_in_memory_manager_warns_once() {
    for (store, expected) in [("in_memory", "0 1"), ("memory://", "1 1")] {
        let child = Child::spawn("warnings: install", &[store]).await;
        assert_eq!(child.event("warnings").await, expected, "{store}");
    }
}

#[tokio::test]
async fn a_busy_lock_logs_a_warning_unless_wait_is_zero() {
    capture_logs();
    let locks = LockManager::in_memory();
    let lock = || locks.lock("intended skip");
    let _held = lock().acquire().await.unwrap();

    for (request, level) in [
        (lock().wait(Duration::ZERO), Level::DEBUG),
        (lock().wait(Duration::from_millis(10)), Level::WARN),
        (lock(), Level::WARN),
    ] {
        assert!(request.acquire().await.unwrap_err().is_busy());
        assert_eq!(
            events_for("intended skip", "refused").pop().unwrap().level,
            level
        );
    }
}
