//! Tests that the attribute doesn't change how a synchronous function behaves, and that a
//! command-line tool leaves no lock behind when it exits.

use distlock::{Lease, LockError, LockManager, distributed_lock};
use harness::process::Child;
use rstest::rstest;
use tokio::runtime::{Handle, Runtime};

use crate::fixture::{Fixture, builder};

struct Ledger {
    locks: LockManager,
    entries: Vec<u32>,
}

impl Ledger {
    #[distributed_lock(key = "ledger:<index>", blocking, manager = self.locks)]
    fn entry(&mut self, index: usize) -> Result<&mut u32, Box<dyn std::error::Error>> {
        if index > 9 {
            return Err("too large".into());
        }
        Ok(self.entries.get_mut(index).ok_or("missing")?)
    }

    #[distributed_lock(key = "from:<from>", blocking, manager = self.locks, or_else = |_| None)]
    #[distributed_lock(key = "to:<to>", blocking, manager = self.locks, or_else = |_| None)]
    fn held(&self, (from, to): (u8, u8), more: impl Into<String>) -> Option<Vec<String>> {
        Some([distlock::test_util::held_keys(), vec![more.into()]].concat())
    }
}

#[test]
fn blocking_functions_can_borrow_return_early_and_stack_attributes() {
    let mut ledger = Ledger {
        locks: LockManager::in_memory(),
        entries: vec![1],
    };
    *ledger.entry(0).unwrap() += 1;
    assert_eq!(ledger.entries, [2]);
    assert_eq!(
        [1, 10].map(|index| ledger.entry(index).unwrap_err().to_string()),
        ["missing", "too large"]
    );
    assert_eq!(
        ledger.held((1, 2), "more").unwrap(),
        ["from:1", "to:2", "more"]
    );
    let _guard = ledger.locks.lock("to:2").acquire_blocking().unwrap();
    assert_eq!(ledger.held((1, 2), "more"), None);
}

#[test]
fn a_blocking_body_can_start_a_runtime_and_reenter_the_lock_from_it() {
    #[distributed_lock(key = "k", global, blocking, manager = locks)]
    fn outer(locks: &LockManager) -> Result<u8, LockError> {
        Runtime::new()
            .unwrap()
            .block_on(locks.lock("k").run(async { Ok(7) }))
    }
    assert_eq!(outer(&LockManager::in_memory()).unwrap(), 7);
}

#[test]
fn or_else_does_not_run_inside_distlocks_runtime() {
    #[distributed_lock(key = "k", global, blocking, manager = locks, or_else = |_| Handle::try_current().is_ok())]
    fn has_runtime(locks: &LockManager) -> bool {
        true
    }
    let locks = LockManager::in_memory();
    let _guard = locks.lock("k").acquire_blocking().unwrap();
    assert!(!has_runtime(&locks));
}

#[tokio::test]
async fn a_blocking_closure_inherits_the_scoped_manager_and_innermost_lease() {
    #[distributed_lock(key = "k", blocking)]
    fn render() -> Result<u8, LockError> {
        Ok(7)
    }
    let locks = LockManager::in_memory();
    let outer = async {
        let lease = Lease::current().unwrap();
        locks
            .lock("k")
            .run(async { lease.spawn_blocking(render).await? })
            .await
    };
    assert_eq!(locks.scope(locks.lock("k").run(outer)).await.unwrap(), 7);
}

/// Runs as a child process: acquires a guard, returns early with `?`, and exits immediately.
pub(crate) fn tool(arguments: &[&str]) {
    let run = || -> Result<u8, Box<dyn std::error::Error>> {
        let _guard = builder(arguments[0])
            .build_blocking()?
            .lock("import")
            .acquire_blocking()?;
        Ok("no number".parse()?)
    };
    std::process::exit(i32::from(
        !run().unwrap_err().is::<std::num::ParseIntError>(),
    ));
}

#[rstest]
#[cfg_attr(not(feature = "redis"), ignore = "needs the feature `redis`")]
#[case::redis(Fixture::redis())]
#[cfg_attr(feature = "postgres", case::postgres(Fixture::postgres()))]
#[tokio::test]
async fn exiting_right_after_a_blocking_call_does_not_leave_the_lock_held(
    #[case] store: impl Future<Output = Fixture>,
) {
    let store = store.await;
    for run in 0..50 {
        let ended = Child::spawn("blocking: tool", &[&store.url])
            .await
            .wait()
            .await;
        assert!(
            ended.status.success() && !store.is_locked("import").await,
            "run {run}: {}",
            ended.output
        );
    }
}

#[test]
fn a_blocking_call_does_not_consume_the_threads_unpark_token() {
    let locks = LockManager::in_memory();
    let _held = locks.lock("k").acquire_blocking().unwrap();
    let (ends, ended) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        std::thread::current().unpark();
        assert!(
            locks
                .lock("k")
                .wait(std::time::Duration::from_millis(20))
                .acquire_blocking()
                .is_err()
        );
        std::thread::park();
        ends.send(()).unwrap();
    });
    ended
        .recv_timeout(crate::fixture::LONG)
        .expect("`park` returns");
}
