//! Tests a process that forks. Each test starts a child process for that, because the test program
//! itself has many threads.

use std::time::Duration;

use distlock::{LockError, LockManager, distributed_lock};
use futures_util::FutureExt;
use harness::process::{Child, emit};

/// Forks. Returns `true` in the new process, and `false` in this one after the new one has exited.
fn is_forked() -> bool {
    unsafe extern "C" {
        fn fork() -> i32;
    }

    // SAFETY: the new process uses only what it creates itself, plus the allocator, which glibc
    // keeps usable after a fork.
    if unsafe { fork() } == 0 {
        return true;
    }
    rustix::process::wait(rustix::process::WaitOptions::empty()).unwrap();
    false
}

/// Installs a lock manager, forks, and installs another in the forked process.
pub(crate) fn install(_arguments: &[&str]) {
    #[distributed_lock(key = "after-fork", global, blocking)]
    fn work() -> Result<(), LockError> {
        Ok(())
    }

    let parent = LockManager::in_memory();
    parent.install().unwrap();
    work().unwrap();
    let _held = parent
        .lock("held")
        .acquire()
        .now_or_never()
        .unwrap()
        .unwrap();
    if !is_forked() {
        return;
    }

    let before = work().is_ok();
    let shutdown = parent.shutdown(Duration::MAX).now_or_never();
    assert!(shutdown.is_some(), "the child waits for its parent's lock");
    let installs = [(); 2].map(|()| LockManager::in_memory().install().is_ok());
    emit("child", format!("{before} {installs:?} {}", work().is_ok()));
    std::process::exit(0);
}

#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
#[tokio::test]
async fn a_forked_child_can_shut_down_its_parents_manager_and_install_its_own_once() {
    let child = Child::spawn("forks: install", &[""]).await;
    assert_eq!(child.event("child").await, "false [true, false] true");
}

/// Forks inside a locked function, and reports what each process sees.
pub(crate) fn inside_a_lock(_arguments: &[&str]) {
    #[distributed_lock(key = "daemon", global, blocking, lease = lease, ttl = "1h")]
    fn work(process: &mut &str) -> Result<(), LockError> {
        if is_forked() {
            *process = "child";
        }
        let checks = (lease.is_held(), lease.ensure_held().is_ok());
        emit(&format!("{process}-checks"), format!("{checks:?}"));
        Ok(())
    }

    LockManager::in_memory().install().unwrap();
    let mut process = "parent";
    let outcome = match work(&mut process) {
        Err(LockError::Lost { reason, .. }) => format!("{reason:?}"),
        other => format!("{other:?}"),
    };
    emit(&format!("{process}-returns"), outcome);

    if process == "child" {
        std::process::exit(0);
    }
}

#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
#[tokio::test]
async fn only_the_parent_holds_the_lock_after_a_fork() {
    let child = Child::spawn("forks: inside a lock", &[""]).await;

    assert_eq!(child.event("child-checks").await, "(false, false)");
    assert_eq!(child.event("child-returns").await, "Forked");
    assert_eq!(child.event("parent-checks").await, "(true, true)");
    assert_eq!(child.event("parent-returns").await, "Ok(())");
}

/// Forks two workers, which report a UUID from the `uuid` crate and the token of a lock.
#[cfg(feature = "fast-rng")]
pub(crate) fn draw_tokens(_arguments: &[&str]) {
    // This seeds the generator that the workers inherit.
    let _ = uuid::Uuid::new_v4();

    for worker in ["one", "other"] {
        if !is_forked() {
            continue;
        }

        let uuid = uuid::Uuid::new_v4();
        let guard = LockManager::in_memory()
            .lock("k")
            .acquire_blocking()
            .unwrap();
        let token = distlock::__private::lock_token(guard.lease());
        emit(worker, format!("{uuid} {token}"));
        std::process::exit(0);
    }
}

#[cfg(feature = "fast-rng")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
#[tokio::test]
async fn forked_workers_have_different_tokens_even_if_their_uuids_are_equal() {
    let child = Child::spawn("forks: draw tokens", &[""]).await;
    let (one, other) = (child.event("one").await, child.event("other").await);
    let [one, other] = [&one, &other].map(|it| it.split_once(' ').unwrap());

    assert_eq!(one.0, other.0, "`fast-rng` has noticed the fork");
    assert_ne!(one.1, other.1);
}
