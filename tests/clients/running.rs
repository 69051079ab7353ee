//! Runs each case with a future that holds a 128 KB buffer and makes a real HTTP request.

use std::fmt::Debug;
use std::thread;

use distlock::LockManager;
use harness::eventually::soon;
use harness::server::Server;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

use crate::api::{Api, REPLY};
use crate::app::App;
use crate::body::BYTES;
use crate::cases::{CASES, Case};

/// The default stack size of Tokio's threads.
const STACK_BYTES: usize = 2 << 20;

/// If a case overflows its stack, the whole test binary aborts. Each case runs on a thread that is
/// named after it, so the error message tells you which case overflowed.
#[tokio::test]
async fn every_entry_point_runs_a_large_future_without_overflowing_the_stack() {
    // The `credentials` case uses the server's reply as its password.
    let redis = Server::options().password(REPLY).start().await;

    for case in CASES {
        let api = Api::start().await;
        let app = App {
            locks: LockManager::in_memory(),
            store: format!("redis://{}", redis.address()),
            api: api.url.clone(),
        };

        let (done, size) = tokio::sync::oneshot::channel();
        let runner = thread::Builder::new().name(case.name.to_owned());
        let runner = runner.stack_size(STACK_BYTES);
        runner.spawn(move || done.send(run(case, app))).unwrap();
        let size = soon(case.name, size).await.expect(case.name);

        let (name, requests) = (case.name, api.requests().len());
        assert!(requests > 0, "`{name}` didn't run its body");
        assert!(
            requests == 1 || ["credentials", "crash_at_each_await"].contains(&name),
            "`{name}` ran its body {requests} times"
        );
        assert!(
            size < BYTES * 3 / 2,
            "`{name}` stores its body more than once, in a future of {size} bytes"
        );
    }
}

/// Runs a case on the current thread, and returns the size of its future.
fn run(case: &Case, app: App) -> usize {
    runtime(case).block_on(async {
        let (size, task) = (case.spawn)(app);
        task.await.unwrap();
        size
    })
}

fn runtime(case: &Case) -> Runtime {
    Builder::new_current_thread()
        .enable_all()
        .start_paused(case.name == "fire")
        .thread_name(case.name)
        .thread_stack_size(STACK_BYTES)
        .build()
        .unwrap()
}

/// Spawns a case, and returns the size of its future and a task that panics if the case fails.
pub(crate) fn spawn<F, T, E>(run: fn(App) -> F, app: App) -> (usize, JoinHandle<()>)
where
    F: Future<Output = Result<T, E>> + Send + 'static,
    T: Send + 'static,
    E: Debug + Send + 'static,
{
    let task = tokio::spawn(run(app));
    let checked = tokio::spawn(async { drop(task.await.unwrap().unwrap()) });
    (size_of::<F>(), checked)
}
