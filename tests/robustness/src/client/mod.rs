//! Implements a client process. It runs several tasks, which call every kind of
//! `#[distributed_lock]` function in a loop until the test tells them to stop.

pub(crate) mod calls;
mod exclusive;
mod shared;
mod tickets;
mod paying;
pub(crate) mod charging;
pub(crate) mod posting;
pub(crate) mod job;
mod bodies;
mod leaks;
mod store;

use std::io::Read;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clap::ValueEnum;
use distlock::{Backoff, LockError, LockManager, LockManagerBuilder};
use fastrand::Rng;
use harness::process::emit;
use redis::AsyncConnectionConfig;
use tokio::runtime::{Builder, Runtime};

use self::bodies::Worker;
use self::store::{ClientStore, Planted};
use crate::journal::Journal;
use crate::scale::{self, scaled_millis};
use crate::settings::{Plant, Topology};

/// Returns the ttl used for all locks. Many faults last longer than this, so leases do expire
/// during a run.
pub(crate) fn ttl() -> Duration {
    scaled_millis(800)
}

/// Returns how long a call waits for its lock.
fn wait() -> Duration {
    scaled_millis(3_000)
}

/// Returns the backoff policy for calls that use `retry`.
fn backoff(max_millis: u64) -> Backoff {
    let scale = u64::from(scale::get());
    Backoff::from_millis(5 * scale, max_millis * scale)
}

/// How many tasks a client has.
const TASKS: usize = 5;
/// The number of extra tasks that a client runs if the store supports saved results. Two make
/// idempotent calls, one makes at-most-once calls, and one sends HTTP requests.
const CUSTOMERS: usize = 4;

/// Appending this suffix to an at-most-once call's key gives the key of its in-progress marker.
pub(crate) const MARK: &str = "%distlock.mark";

/// The configuration of a client process, which is passed as command-line arguments.
#[derive(Clone, Debug)]
pub(crate) struct ClientConfig {
    pub(crate) locks: String,
    /// The URL of the Redis server that holds the data protected by the locks. No faults are
    /// injected into this server.
    pub(crate) store: String,
    pub(crate) folder: PathBuf,
    pub(crate) number: u64,
    pub(crate) seed: u64,
    /// How many Redis replicas have to confirm a lock.
    pub(crate) acks: u32,
    pub(crate) scale: u32,
    /// The number of threads that run the client's tasks.
    pub(crate) threads: u32,
    pub(crate) topology: Topology,
    pub(crate) plant: Option<Plant>,
}

impl ClientConfig {
    pub(crate) fn to_arguments(&self) -> Vec<String> {
        let folder = self.folder.to_string_lossy().into_owned();
        let numbers = [
            self.number,
            self.seed,
            u64::from(self.acks),
            u64::from(self.scale),
            u64::from(self.threads),
        ];
        let plant = self
            .plant
            .map_or_else(String::new, |plant| plant.name().to_owned());
        let texts = [
            self.locks.clone(),
            self.store.clone(),
            folder,
            plant,
            self.topology.name().to_owned(),
        ];
        texts
            .into_iter()
            .chain(numbers.map(|number| number.to_string()))
            .collect()
    }

    fn parse(arguments: &[String]) -> ClientConfig {
        let [
            locks,
            store,
            folder,
            plant,
            topology,
            number,
            seed,
            acks,
            scale,
            threads,
        ] = arguments
        else {
            panic!("{arguments:?}")
        };
        let number_of = |text: &String| text.parse::<u64>().expect("a number");
        ClientConfig {
            locks: locks.clone(),
            store: store.clone(),
            folder: folder.into(),
            number: number_of(number),
            seed: number_of(seed),
            acks: acks.parse().expect("a number"),
            scale: scale.parse().expect("a number"),
            threads: threads.parse().expect("a number"),
            topology: Topology::from_str(topology, false).expect("a topology"),
            plant: Plant::from_str(plant, false).ok(),
        }
    }
}

/// Runs this process as a client.
pub(crate) fn play(arguments: &[String]) {
    let config = ClientConfig::parse(arguments);
    scale::set(config.scale);
    let threads = config.threads;
    let runtime = || runtime(threads);
    // Create and drop a runtime before counting resources, because the first runtime opens file
    // descriptors for signal handling, which stay open until the process exits.
    drop(runtime());
    // Start the ZooKeeper client's reactor before counting resources, because it keeps file
    // descriptors open and starts a thread.
    #[cfg(feature = "zookeeper")]
    if config.locks.starts_with("zookeeper") {
        drop(async_io::Async::<std::os::unix::net::UnixStream>::pair());
    }
    let before = leaks::Resources::now();
    let runtime = runtime();
    let tasks = runtime.block_on(work(config));
    drop(runtime);
    let leaks: Vec<_> = tasks.into_iter().chain(leaks::left_over(&before)).collect();
    emit("leaks", leaks.join("; "));
}

fn runtime(threads: u32) -> Runtime {
    let mut builder = Builder::new_current_thread();
    if threads > 1 {
        builder = Builder::new_multi_thread();
        builder.worker_threads(threads as usize);
    }
    builder.enable_all().build().expect("a runtime")
}

/// Runs the workload, and reports any violations to the parent process. Returns an error message if
/// any tasks were leaked.
async fn work(config: ClientConfig) -> Option<String> {
    let before = leaks::tasks();
    emit("complaints", call_all(config).await.join("; "));
    leaks::left_running(before).await
}

async fn call_all(config: ClientConfig) -> Vec<String> {
    let stopping = Arc::new(AtomicBool::new(false));
    let locks = connect(&config).await;
    let store = redis::Client::open(config.store.as_str()).expect("a URL");
    // Disable the response timeout. No faults are injected into this server, but a request could
    // still time out while this process is paused.
    let patient = AsyncConnectionConfig::new().set_response_timeout(None);
    let store = store
        .get_multiplexed_async_connection_with_config(&patient)
        .await
        .expect("the store is there");
    emit("works", "");
    on_stdin_eof({
        let stopping = stopping.clone();
        move || stopping.store(true, Ordering::Relaxed)
    });
    let journal = Arc::new(Journal::open(&config.folder.join("journal")));
    let complaints = Arc::default();
    let worker = |task: &str| Worker {
        name: format!("{}.{task}", config.number),
        preferred_key: u32::from(config.number % 2 == 1),
        locks: locks.clone(),
        store: store.clone(),
        journal: journal.clone(),
        folder: config.folder.clone(),
        complaints: Arc::clone(&complaints),
    };
    let only_exclusive = config.topology.has_only_exclusive_locks();
    let has_results = config.topology.has_results();
    let customers = if has_results { CUSTOMERS } else { 0 };
    let mut tasks = Vec::new();
    for task in 0..TASKS + customers {
        let random = Rng::with_seed(config.seed.wrapping_mul(31).wrapping_add(task as u64));
        tasks.push(tokio::spawn(calls::call_on(
            worker(&task.to_string()),
            random,
            task,
            only_exclusive,
            stopping.clone(),
        )));
    }
    if config.topology.has_tickets() {
        let mut random = Rng::with_seed(config.seed.rotate_left(32));
        let suspending = tickets::suspend_on(worker("suspend"), random.fork(), stopping.clone());
        let resuming = tickets::resume_on(worker("resume"), random, stopping.clone());
        tasks.extend([tokio::spawn(suspending), tokio::spawn(resuming)]);
    }
    let job = has_results.then(|| {
        let replica = job::schedule(worker("job"), Rng::with_seed(config.seed));
        let operator = job::operate(locks.clone(), Rng::with_seed(!config.seed));
        tokio::spawn(async { tokio::join!(replica, operator) })
    });
    for task in tasks {
        task.await.expect("no task panics");
    }
    locks.shutdown(Duration::from_secs(10)).await;
    if let Some(job) = job {
        job.await.expect("no job panics");
    }
    Mutex::into_inner(Arc::into_inner(complaints).expect("all tasks are over"))
        .expect("nobody panicked")
}

/// Returns the owner name that identifies a client's locks in the store.
pub(crate) fn owner(number: u64) -> String {
    format!("client-{number}")
}

/// Connects with retries, because a fault may be in progress.
async fn connect(config: &ClientConfig) -> LockManager {
    loop {
        match build(config).await {
            Ok(locks) => return locks,
            Err(why) => eprintln!("can't connect yet: {why}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn build(config: &ClientConfig) -> Result<LockManager, LockError> {
    let set = |builder: LockManagerBuilder| {
        builder
            .ttl(ttl())
            .command_timeout(ttl() / 2)
            .owner(owner(config.number))
    };
    let mut builder = LockManager::builder().url(&config.locks);
    if config.plant == Some(Plant::OtherPrefix) && config.number % 2 == 1 {
        builder = builder.prefix("lock:other");
    }
    let locks = set(builder).replica_acks(config.acks).build().await?;
    let planted = config.plant.map(|plant| Planted {
        server: config.locks.clone(),
        plant,
    });
    let journal = Journal::open(&config.folder.join("journal"));
    let store = ClientStore {
        store: locks.store(),
        journal,
        client: config.number.to_string(),
        planted,
    };
    set(LockManager::builder().store(store)).build().await
}

fn on_stdin_eof(then: impl FnOnce() + Send + 'static) {
    std::thread::spawn(move || {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        then();
    });
}
