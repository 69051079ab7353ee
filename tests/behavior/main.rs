//! Runs each test of `suite` on each store, under a name like `postgres::queue::fifo`.
//!
//! To add a store, implement `Fixture`, and add a line to `stores`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic is how a test says what broke"
)]

mod suite;
mod context;
mod call;
mod fixture;
mod spy;

use std::process::ExitCode;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use harness::admission;
use harness::server::Options;
use libtest_mimic::{Arguments, Trial};
use tokio::sync::OnceCell;

use crate::context::{Context, LONG};
use crate::fixture::Capability::{self, Fencing, Queue, Reservations, Results, Servers, Shared, Url};
use crate::fixture::{Etcd, Fixture, Kubernetes, Memory, Postgres, Redis, Route, ZooKeeper};
use crate::suite::Test;

fn stores() -> Vec<Store> {
    const ALL: &[Capability] = &[Queue, Shared, Reservations, Fencing, Results, Servers, Url];
    vec![
        Store::new("memory", &[Queue, Shared, Fencing, Results], async |_| Memory::default()),
        Store::redis("redis", ALL, Options::default()),
        Store::new("sentinel", ALL, Redis::sentinel),
        Store::new("cluster", ALL, Redis::cluster),
        Store::new("redlock", &[Fencing, Servers, Url], Redis::redlock),
        Store::new("postgres", ALL, Postgres::single),
        Store::new("pgbouncer", ALL, Postgres::pooled),
        Store::redis("valkey", ALL, Options::default().valkey()),
        Store::redis("redis8", ALL, Options::default().redis_8()),
        Store::new("etcd", &[Queue, Shared, Fencing, Results, Servers, Url], Etcd::start),
        Store::new("zookeeper", &[Queue, Shared, Fencing, Results, Servers, Url], ZooKeeper::start),
        Store {
            is_missing: harness::kubernetes::is_missing(),
            ..Store::new("kubernetes", &[Fencing, Servers, Url], Kubernetes::start)
        },
    ]
}

/// Most tests wait, so far more of them fit side by side than there are cores. [`admission`] keeps the load down.
const THREADS: usize = 24;

fn main() -> ExitCode {
    if let Some((role, arguments)) = harness::process::role() {
        if role == "replica" {
            suite::jobs::replica(&arguments);
        } else {
            suite::leader::candidate(&arguments);
        }
        return ExitCode::SUCCESS;
    }
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(THREADS);
    libtest_mimic::run(&arguments, schedule(stores())).exit_code()
}

/// Interleaves the stores, and starts each at another test. That spreads the load evenly over the run.
fn schedule(stores: Vec<Store>) -> Vec<Trial> {
    let (offset, mut all) = (suite::all().count() / stores.len(), Vec::new());
    for (index, mut trials) in stores.into_iter().map(Store::trials).enumerate() {
        trials.rotate_left(index * offset);
        all.extend(trials.into_iter().enumerate());
    }
    all.sort_by_key(|(position, _)| *position);
    all.into_iter().map(|(_, trial)| trial).collect()
}

type Start = dyn Fn(Route) -> LocalBoxFuture<'static, Arc<dyn Fixture>> + Send + Sync;

struct Store {
    name: &'static str,
    capabilities: &'static [Capability],
    is_missing: bool,
    start: Box<Start>,
    /// These servers start with the store's first test, and end with its last.
    shared: OnceCell<Arc<dyn Fixture>>,
}

impl Store {
    fn new<F: Future<Output: Fixture> + 'static>(
        name: &'static str,
        capabilities: &'static [Capability],
        start: impl Fn(Route) -> F + Send + Sync + 'static,
    ) -> Store {
        let start =
            Box::new(move |route| start(route).map(|fixture| Arc::new(fixture) as Arc<dyn Fixture>).boxed_local());
        Store { name, capabilities, is_missing: false, start, shared: OnceCell::new() }
    }

    fn redis(name: &'static str, capabilities: &'static [Capability], options: Options) -> Store {
        let is_missing = options.is_missing();
        Store { is_missing, ..Store::new(name, capabilities, move |route| Redis::single(options.clone(), route)) }
    }

    fn trials(self) -> Vec<Trial> {
        let store = Arc::new(self);
        if store.is_missing {
            eprintln!(
                "`{}` is not in target/tools, so its tests can't run; `cargo xtask needs` installs it",
                store.name
            );
        }
        suite::all().map(|test| store.clone().trial(test)).collect()
    }

    fn trial(self: Arc<Store>, test: &'static Test) -> Trial {
        let name = test.path.replace("behavior::suite", self.name);
        let is_ci = std::env::var("CI").is_ok_and(|ci| ci == "true");
        let is_ignored = self.is_missing && !is_ci || !test.needs.iter().all(|need| self.capabilities.contains(need));
        // The thread's name tells whose panic is in the output.
        let thread = std::thread::Builder::new().name(name.clone());
        let run = move || {
            let _admitted = admission::admit();
            thread.spawn(move || self.run(test))?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            Ok(())
        };
        Trial::test(name, run).with_ignored_flag(is_ignored)
    }

    #[tokio::main(flavor = "current_thread")]
    async fn run(&self, test: &Test) {
        assert!(!self.is_missing, "the server is missing; `cargo xtask needs` installs it");
        let fixture = if test.needs.contains(&Servers) {
            (self.start)(Route::Proxied).await
        } else {
            self.shared.get_or_init(|| (self.start)(Route::Direct)).await.clone()
        };
        let cx = Context::new(fixture, self.capabilities).await;
        tokio::time::timeout(2 * LONG, cx.locks.scope((test.run)(&cx))).await.expect("the test hangs");
        cx.assert_nothing_is_left().await;
    }
}
