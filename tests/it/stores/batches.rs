//! Tests that batched requests get the same responses, and leave the same data in the store, as
//! requests that are sent one by one.
//!
//! The test runs [`LANES`] independent sequences of random requests, called lanes, each with its
//! own keys. In each round, all lanes send their next requests concurrently, so that the requests
//! are batched. The same requests are then sent one by one, using a second set of keys. A complete
//! run with one random seed is called a walk.

use std::iter::successors;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use distlock::store::{Acquired, Lock, LockMode, Renewed, Save, Store};
use distlock::{LockError, LockManager};
use fastrand::Rng;
use futures_util::future::join_all;
use harness::eventually::eventually;
use harness::server::Server;

use crate::fixture::{LONG, connect};

const SEEDS: u64 = 6;
const ROUNDS: usize = 12;
const LANES: usize = 24;

/// The keys that each lane (one sequence of random requests) uses. The last key is reserved for
/// `Ask::Pay` requests.
const KEYS: [&str; 3] = ["a", "b", "c"];

/// The two ttls that a request can use. Both are long enough that nothing expires during the test.
/// They are also far apart, so we can tell from a stored expiry time which ttl was used.
const TIMES: [Duration; 2] = [Duration::from_secs(3_600), Duration::from_secs(36_000)];

/// The lock mode of each group of callers. Each group has [`GROUP`] callers.
const MODES: [LockMode; 5] = [
    LockMode::Exclusive,
    LockMode::Exclusive,
    LockMode::Read,
    LockMode::Permits(2),
    LockMode::Permits(3),
];
const GROUP: usize = 3;
const CALLERS: usize = MODES.len() * GROUP;

fn mode(caller: usize) -> LockMode {
    MODES[caller / GROUP]
}

/// Returns the next caller of the same group.
fn neighbour(caller: usize) -> usize {
    caller - caller % GROUP + (caller + 1) % GROUP
}

#[derive(Clone, Debug)]
struct Request {
    ask: Ask,
    caller: usize,
    keys: &'static [&'static str],
    /// The lock's ttl. If the request saves a result, this is also the result's retention period.
    time: Duration,
}

#[derive(Clone, Debug)]
enum Ask {
    Acquire {
        idempotent: bool,
        fenced: bool,
    },
    Renew,
    Release {
        save: Option<String>,
    },
    Replace {
        old: Option<String>,
        new: String,
    },
    /// A complete at-most-once call. This is the only kind of request that writes an in-progress
    /// marker.
    Pay {
        receipt: Option<u32>,
    },
}

/// The state of one sequence of random requests: what it has sent, and which locks it holds.
#[derive(Default)]
struct Lane {
    /// Each request with its response, for use in failure messages.
    history: Vec<String>,
    /// The granted acquisitions that haven't been released yet.
    held: Vec<Request>,
}

impl Lane {
    /// Returns the requests for the next round: either a single request, or acquisitions by several
    /// callers.
    fn draw(&mut self, random: &mut Rng) -> Vec<Request> {
        let mut request = Request::acquisition(random.usize(..CALLERS), random);
        request.ask = match random.u8(..16) {
            0..=2 => return vec![request],
            3 => {
                let callers = (0..3).map(|step| (request.caller + 2 * step) % CALLERS);
                return callers.map(|it| Request::acquisition(it, random)).collect();
            }
            4..=5 => {
                let group = successors(Some(request.caller), |it| Some(neighbour(*it)));
                let same_for = |caller| Request {
                    caller,
                    ..request.clone()
                };
                return group.take(GROUP).map(same_for).collect();
            }
            6 => Ask::Renew,
            7..=12 => {
                // Release a held lock if there is one. A third of the time, send the request from a
                // caller that doesn't hold the lock.
                if let Some(index) = random.choice(0..self.held.len()) {
                    request = self.held[index].clone();
                    if random.u8(..3) == 0 {
                        request.caller = neighbour(request.caller);
                    } else {
                        self.held.swap_remove(index);
                    }
                }
                let saves = request.has_one_exclusive_key() && random.bool();
                Ask::Release {
                    save: saves.then(|| result(random)),
                }
            }
            13 => {
                request.keys = &request.keys[..1];
                Ask::Replace {
                    old: random.bool().then(|| result(random)),
                    new: result(random),
                }
            }
            _ => {
                request.keys = if random.u8(..4) == 0 {
                    &KEYS[..1]
                } else {
                    &KEYS[2..]
                };
                Ask::Pay {
                    receipt: (random.u8(..3) > 0).then(|| random.u32(..)),
                }
            }
        };
        vec![request]
    }
}

/// Picks a random result from a small set. One result in the set is so long that the store can't
/// include it in the reply to an acquisition.
fn result(random: &mut Rng) -> String {
    match random.u8(..6) {
        5 => "long".repeat(3_000),
        number => format!("result {}", number % 3),
    }
}

impl Request {
    fn acquisition(caller: usize, random: &mut Rng) -> Request {
        let keys = random
            .choice([&KEYS[..1], &KEYS[1..2], &KEYS[..2]])
            .unwrap();
        let is_exclusive = !mode(caller).is_shared();
        Request {
            ask: Ask::Acquire {
                idempotent: is_exclusive && random.bool(),
                fenced: is_exclusive && random.u8(..6) == 0,
            },
            caller,
            keys,
            time: TIMES[usize::from(random.u8(..6) == 0)],
        }
    }

    fn has_one_exclusive_key(&self) -> bool {
        self.keys.len() == 1 && !mode(self.caller).is_shared()
    }
}

/// Sends a lane's requests to one of its two sets of keys: the batched set or the unbatched set.
struct Side<'a> {
    manager: &'a LockManager,
    prefix: String,
    /// Whether to send several locks in one request, so that releases are batched as well.
    is_batched: bool,
}

impl Side<'_> {
    /// Sends a request and describes the response. Any details come after a colon.
    async fn answer(&self, request: &Request) -> String {
        let store = self.manager.store();
        let keys: Vec<_> = request.keys.iter().map(|key| self.key(key)).collect();
        let token = format!("{:08}-0000-4000-8000-000000000000", request.caller);
        let owner = format!("caller-{}", request.caller);
        let lock = |key| {
            let mut lock = Lock::new(key, &token, request.time);
            (lock.mode, lock.owner, lock.timeout) = (mode(request.caller), &owner, LONG);
            lock
        };
        let mut locks: Vec<_> = keys.iter().map(|key| lock(key.as_str())).collect();

        match &request.ask {
            Ask::Acquire { idempotent, fenced } => {
                locks[0].idempotent = *idempotent;
                for lock in &mut locks {
                    lock.fenced = *fenced;
                }
                acquire(&*store, &locks).await
            }
            Ask::Renew => self.each_lock(&*store, &locks, Held::Renew).await,
            Ask::Release { save } => {
                locks[0].save = save.as_deref().map(|result| Save {
                    result,
                    keep: request.time,
                    late: false,
                });
                self.each_lock(&*store, &locks, Held::Release).await
            }
            Ask::Replace { old, new } => {
                locks[0].mode = LockMode::Exclusive;
                let found = store.replace_result(locks[0], old.as_deref(), new, request.time);
                let found = found.await.map_err(|error| error.is_transient());
                format!("found {:?}", found.map(|it| it.as_deref().map(summary)))
            }
            Ask::Pay { receipt } => self.pay(&keys[0], *receipt, request.time).await,
        }
    }

    fn key(&self, key: &str) -> String {
        format!("{}:{key}", self.prefix)
    }

    /// Renews or releases locks, and returns whether each one was held.
    async fn each_lock(&self, store: &dyn Store, locks: &[Lock<'_>], ask: Held) -> String {
        let answers = Mutex::new(vec![None; locks.len()]);
        let size = if self.is_batched { locks.len() } else { 1 };
        for (first, locks) in locks.chunks(size).enumerate() {
            let note = |index: usize, held| answers.lock().unwrap()[first + index] = Some(held);
            match ask {
                Held::Renew => {
                    let answer =
                        |index, it: Result<_, _>| note(index, it.unwrap() == Renewed::Extended);
                    store.renew(locks, &answer).await;
                }
                Held::Release => {
                    store
                        .release(locks, &|index, it| note(index, it.unwrap().held))
                        .await;
                }
            }
        }
        format!("held {:?}", answers.into_inner().unwrap())
    }

    /// Makes an at-most-once call. If `receipt` is `None`, the function fails and leaves the key in
    /// doubt.
    async fn pay(&self, key: &str, receipt: Option<u32>, keep: Duration) -> String {
        let call = self
            .manager
            .lock(key)
            .idempotent(keep)
            .name("work")
            .at_most_once();
        let paid = call.run(async { receipt.ok_or(LockError::NotInstalled) });
        // Keep only the error's variant, because its fields contain keys and times that differ
        // between the batched and unbatched calls.
        let paid = format!("{:?}", paid.await);
        paid.split(':').next().unwrap().to_owned()
    }

    /// Describes what the store holds for these keys: the lock holders, the saved results, and the
    /// in-progress markers of at-most-once calls.
    async fn data(&self) -> Vec<String> {
        let store = self.manager.store();
        let hours = |time: Duration| (time.as_secs() + 1_800) / 3_600;
        let mut data = Vec::new();
        for name in KEYS
            .into_iter()
            .chain(["a%distlock.mark", "c%distlock.mark"])
        {
            let key = self.key(name);
            let mut lock = Lock::new(&key, "", LONG);
            lock.timeout = LONG;
            let status = store.status(lock).await.unwrap();

            for holder in status.holders {
                let hours = holder.remaining.map(hours);
                data.push(format!(
                    "{name}: {} {:?} {hours:?} h",
                    holder.owner, holder.mode
                ));
            }
            if let Some(saved) = status.result {
                let left = saved.expires.unwrap().duration_since(SystemTime::now());
                let text = summary(&store.result(lock).await.unwrap().unwrap());
                data.push(format!("{name}: {text} {} h", hours(left.unwrap())));
            }
        }
        data.sort();
        data
    }
}

/// What to do with locks that the caller may be holding.
#[derive(Clone, Copy)]
enum Held {
    Renew,
    Release,
}

async fn acquire(store: &dyn Store, locks: &[Lock<'_>]) -> String {
    match store.acquire(locks).await.unwrap() {
        Acquired::Granted(grant) => format!("granted, fenced {}", grant.fencing_token.is_some()),
        Acquired::Refused(refusal) => format!("refused: no. {} is held", refusal.index),
        Acquired::Done(result) => format!("done {}", summary(&result)),
    }
}

/// Shortens a result for comparison. The JSON records that calls write are replaced with a
/// placeholder, because their tokens and times differ between the two sets of keys.
fn summary(result: &str) -> String {
    if result.starts_with('{') {
        return "a record".to_owned();
    }
    format!("`{result:.12}` of {} bytes", result.len())
}

/// Sends the random requests for `seed` both in batches and one by one, and asserts that the
/// outcomes match. Returns the number of requests.
async fn walk(manager: &LockManager, seed: u64) -> usize {
    let sides = |name, is_batched| -> Vec<_> {
        let side = |lane| Side {
            manager,
            prefix: format!("{name}:{seed}:{lane}"),
            is_batched,
        };
        (0..LANES).map(side).collect()
    };
    let (batched, single) = (sides("batched", true), sides("single", false));
    let mut lanes: Vec<Lane> = (0..LANES).map(|_| Lane::default()).collect();
    let mut random = Rng::with_seed(seed);

    for _ in 0..ROUNDS {
        let round: Vec<_> = lanes.iter_mut().map(|it| it.draw(&mut random)).collect();
        // Poll all requests from one task, so that they are submitted together and get batched.
        let answers = join_all(batched.iter().zip(&round).map(|(side, requests)| {
            join_all(requests.iter().map(async |it| (it, side.answer(it).await)))
        }));
        for ((lane, side), answered) in lanes.iter_mut().zip(&single).zip(answers.await) {
            repeat_one_by_one(lane, side, answered).await;
        }
    }

    for ((lane, batched), single) in lanes.iter().zip(&batched).zip(&single) {
        let (history, prefix) = (lane.history.join("\n"), &batched.prefix);
        let (of_batches, of_singles) = tokio::join!(batched.data(), single.data());
        assert_eq!(of_batches, of_singles, "{prefix} after\n{history}");
    }
    lanes.iter().map(|lane| lane.history.len()).sum()
}

/// Repeats a round of batched requests one by one, and asserts that the responses are the same.
async fn repeat_one_by_one(
    lane: &mut Lane,
    side: &Side<'_>,
    mut answered: Vec<(&Request, String)>,
) {
    // The store may have processed the batch in any order, so replay the granted acquisitions
    // first. Refused acquisitions don't change any data, so replaying them later can only change
    // the details in their responses.
    answered.sort_by_key(|(_, answer)| !answer.starts_with("granted"));
    let compared_parts = if answered.len() > 1 { 1 } else { 2 };
    let compared = |answer: &str| answer.split(':').take(compared_parts).collect::<String>();

    for (request, in_batch) in answered {
        let alone = side.answer(request).await;
        lane.history
            .push(format!("{:.200}: {alone}", format!("{request:?}")));
        assert_eq!(
            compared(&in_batch),
            compared(&alone),
            "{} after\n{}",
            side.prefix,
            lane.history.join("\n")
        );
        if alone.starts_with("granted") {
            lane.held.push(request.clone());
        }
    }
}

async fn compare(url: &str) {
    let manager = connect(url).await;
    let mut requests = 0;
    for seed in 0..SEEDS {
        requests += walk(&manager, seed).await;
    }
    println!("{requests} requests were compared");
}

#[tokio::test]
async fn batched_and_single_requests_agree_on_redis() {
    let server = Server::start().await;
    let monitor = server.monitor().await;
    compare(&server.url()).await;

    // Check that every batch script was used. The client sends a script's full source the first
    // time it runs the script, and only the hash after that.
    let folder = "../distlock-runtime/src/builtin/redis/protocol/scripts/batches";
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
    for file in std::fs::read_dir(folder).unwrap() {
        let text = std::fs::read_to_string(file.unwrap().path()).unwrap();
        let header = text.lines().next().unwrap();
        assert!(monitor.count(&[header]).await > 0, "never sent: {header}");
    }
}

/// The random batches mix modes, which usually makes Redis resend their members one by one.
#[tokio::test]
async fn a_batch_of_permits_is_refused_on_redis_if_all_permits_are_taken() {
    let server = Server::start().await;
    let (store, monitor) = (connect(&server.url()).await.store(), server.monitor().await);
    let keys: Vec<_> = (0..LANES).map(|lane| lane.to_string()).collect();
    let ask = async |key: &String, caller: u8| {
        let token = format!("{caller:08}-0000-4000-8000-000000000000");
        let mut lock = Lock::new(key, &token, LONG);
        (lock.mode, lock.ttl, lock.timeout) = (LockMode::Permits(1), TIMES[0], LONG);
        acquire(&*store, &[lock]).await
    };
    for key in &keys {
        assert!(ask(key, 1).await.starts_with("granted"));
    }

    eventually("a batch", async || {
        for answer in join_all(keys.iter().map(|key| ask(key, 2))).await {
            assert!(answer.starts_with("refused"), "{answer}");
        }
        monitor.count(&["Many callers may share one lock"]).await > 0
    })
    .await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn batched_and_single_requests_agree_on_postgres() {
    let options = harness::postgres::Postgres::options().setting("log_statement", "all");
    let server = options.start().await;
    compare(&server.url()).await;

    // The server logs each statement with its parameters. A batch is sent as a list of JSON
    // objects, so we can recognize it by `},{`.
    let log = server.log();
    let batches: Vec<_> = log.split("LOG:").filter(|it| it.contains("},{")).collect();
    for (name, part) in [
        (
            "batch_acquire.sql",
            "ON CONFLICT DO NOTHING RETURNING key, token, fence",
        ),
        ("batch_acquire_marking.sql", "ARRAY(TABLE marked)"),
        ("batch_ask.sql", "WINDOW by_key"),
        ("batch_release.sql", "SET expires = '-infinity' WHERE ctid"),
        ("batch_release_shares.sql", "SELECT share.ctid"),
        ("batch_replace.sql", "TABLE created UNION ALL TABLE updated"),
    ] {
        let was_sent = batches.iter().any(|batch| batch.contains(part));
        assert!(was_sent, "never sent for several members: {name}");
    }
}
