//! Locks that are held, suspended or contended.

use std::fs;
use std::path::Path;
use std::time::Duration;

use distlock::{LockError, LockGuard, LockManager, Mode};
use tokio::time::sleep;

use super::{AUTHOR, DAY, MINUTE};

pub(super) async fn hold(locks: &LockManager) -> LockGuard {
    let request = locks.lock("held:exclusive").fencing_token(true);
    request.acquire().await.unwrap()
}

/// Acquires a read lock, and one of two permits.
pub(super) async fn share(locks: &LockManager) -> [LockGuard; 2] {
    let reader = locks.lock("held:read").mode(Mode::Read).acquire().await;
    let permit = locks.lock("held:permits").permits(2).acquire().await;
    [reader.unwrap(), permit.unwrap()]
}

/// Suspends a lock, and returns its ticket.
#[cfg(not(before = "tickets"))]
pub(super) async fn suspend(locks: &LockManager) -> String {
    let guard = locks.lock("seat:12A").acquire().await.unwrap();
    let ticket = guard.suspend(DAY).await.unwrap();
    ticket.as_ref().to_owned()
}

/// Signs `file` under a lock, and panics if another process writes to it during that time. Returns
/// whether the other process had the previous turn.
pub(crate) async fn take_a_turn(locks: &LockManager, file: &Path) -> bool {
    let turn = async {
        let previous = fs::read_to_string(file).unwrap();
        fs::write(file, AUTHOR).unwrap();
        // Give a second holder time to show itself.
        sleep(Duration::from_millis(20)).await;

        assert_eq!(fs::read_to_string(file).unwrap(), AUTHOR, "two holders");
        Ok::<_, LockError>(previous != AUTHOR)
    };
    let request = locks.lock("contended").wait(10 * MINUTE);
    request.run(turn).await.unwrap()
}
