//! Tests that a process which holds locks exits without a panic or a hang, no matter where its
//! guards are dropped.

use std::cell::RefCell;
use std::sync::OnceLock;
use std::time::Duration;

use distlock::{LockGuard, LockManager};
use futures_util::future::join_all;
use harness::process::Child;
use harness::server::Server;
use tokio::runtime::{Builder, Runtime};

use crate::calls::{Call, FOREVER, hold};
use crate::fixture::connect;

type Case = fn(Runtime, LockManager, Vec<LockGuard>);

const CASES: &[(&str, Case)] = &[
    ("shutdown_timeout", |runtime, _manager, _guards| {
        runtime.shutdown_timeout(Duration::from_millis(200));
    }),
    ("shutdown_background", |runtime, _manager, _guards| {
        runtime.shutdown_background();
    }),
    ("runtime dropped", |runtime, _manager, _guards| {
        drop(runtime);
    }),
    (
        "runtime dropped before the guards",
        |runtime, manager, guards| {
            drop(runtime);
            drop(guards);
            drop(manager);
        },
    ),
    (
        "manager dropped before the guards",
        |_runtime, manager, guards| {
            drop(manager);
            drop(guards);
        },
    ),
    ("exit", |_runtime, _manager, _guards| std::process::exit(0)),
    ("plain thread", |_runtime, _manager, guards| {
        std::thread::spawn(move || drop(guards)).join().unwrap();
    }),
    ("block_in_place", |runtime, _manager, guards| {
        runtime.block_on(async {
            tokio::spawn(async { tokio::task::block_in_place(|| drop(guards)) })
                .await
                .unwrap();
        });
    }),
    ("inside another runtime", |runtime, _manager, guards| {
        let other = Builder::new_current_thread().enable_all().build().unwrap();
        other.block_on(async move { drop(guards) });
        drop(other);
        drop(runtime);
    }),
    ("thread-local", |_runtime, _manager, guards| {
        thread_local!(static KEPT: RefCell<Vec<LockGuard>> = const { RefCell::new(Vec::new()) });
        std::thread::spawn(|| KEPT.set(guards)).join().unwrap();
    }),
    ("static", |_runtime, _manager, guards| {
        static KEPT: OnceLock<Vec<LockGuard>> = OnceLock::new();
        assert!(KEPT.set(guards).is_ok());
    }),
];

/// Runs as a child process: holds locks in calls and in guards, then exits in the way given by
/// `case`.
pub(crate) fn exit(arguments: &[&str]) {
    let [url, case] = arguments[..] else {
        panic!("{arguments:?}")
    };
    let runtime = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    let manager = runtime.block_on(connect(url));
    runtime.block_on(join_all((0..100).map(async |key| {
        Call::holding(&manager, &format!("{case}:call:{key}"), FOREVER).await
    })));
    let guards = runtime.block_on(join_all(
        (0..5).map(|key| hold(manager.lock(format!("{case}:guard:{key}")))),
    ));
    CASES.iter().find(|(name, _)| *name == case).unwrap().1(runtime, manager, guards);
}

#[cfg_attr(not(feature = "redis"), ignore = "needs the feature `redis`")]
#[tokio::test]
async fn a_process_that_holds_locks_always_exits_cleanly() {
    let server = Server::start().await;
    for (case, _) in CASES {
        let ended = Child::spawn("process exit", &[&server.url(), case])
            .await
            .wait()
            .await;
        assert!(
            ended.status.success() && !ended.output.contains("panicked"),
            "{case}: {}",
            ended.output
        );
    }
}
