//! Tests that Redis and the memory store give the same responses to random requests.

use distlock::store::{Acquired, Lock, LockMode, Released, Renewed, Store};

use super::*;

const STEPS: usize = 50;

/// A request for one or two locks.
#[derive(Clone, Copy, Debug)]
struct Step {
    ask: Ask,
    caller: usize,
    keys: (usize, usize),
    asked_before: bool,
}

#[derive(Clone, Copy, Debug)]
enum Ask {
    Acquire,
    Renew,
    Release,
}

impl Step {
    fn random(random: &mut fastrand::Rng) -> Step {
        let ask = match random.u32(0..8) {
            0..=4 => Ask::Acquire,
            5 => Ask::Renew,
            _ => Ask::Release,
        };
        let keys = *random.choice(&[(0, 1), (0, 2), (1, 2)]).unwrap();
        Step {
            ask,
            caller: random.usize(0..9),
            keys,
            asked_before: random.bool(),
        }
    }

    async fn answer(self, store: &dyn Store, keys: &[String]) -> String {
        let token = format!("{:08}-0000-4000-8000-000000000000", self.caller);
        let locks = keys[self.keys.0..self.keys.1].iter().map(|key| {
            // The ttl is long enough that no lease expires during the test.
            let mut lock = Lock::new(key, &token, Duration::from_secs(600));
            (lock.mode, lock.asked_before, lock.timeout) =
                (mode(self.caller), self.asked_before, LONG);
            lock
        });
        let locks: Vec<Lock<'_>> = locks.collect();
        match self.ask {
            Ask::Acquire => match store.acquire(&locks).await.unwrap() {
                Acquired::Granted(_) => "granted".to_owned(),
                Acquired::Refused(refusal) => format!("no. {} is held", refusal.index),
                Acquired::Done(result) => format!("there is a result: {result}"),
            },
            Ask::Renew => {
                let answers = Answers::default();
                store
                    .renew(&locks, &|index, renewed| {
                        answers.add(index, renewed.unwrap() == Renewed::Extended);
                    })
                    .await;
                answers.text()
            }
            Ask::Release => {
                let answers = Answers::default();
                let held = |released: Released| released.held;
                store
                    .release(&locks, &|index, released| {
                        answers.add(index, held(released.unwrap()));
                    })
                    .await;
                answers.text()
            }
        }
    }
}

/// Returns the lock mode of a caller. Each caller always uses the same mode.
fn mode(caller: usize) -> LockMode {
    match caller {
        0 | 1 => LockMode::Exclusive,
        2..=4 => LockMode::Read,
        5 | 6 => LockMode::Permits(3),
        _ => LockMode::Permits(2),
    }
}

/// Collects the responses for several locks, which may arrive in any order.
#[derive(Default)]
struct Answers(Mutex<Vec<(usize, bool)>>);

impl Answers {
    fn add(&self, index: usize, held: bool) {
        self.0.lock().unwrap().push((index, held));
    }

    fn text(self) -> String {
        let mut answers = self.0.into_inner().unwrap();
        answers.sort_unstable();
        format!("{answers:?}")
    }
}

async fn walk(server: &dyn Store, memory: &dyn Store, seed: u64) {
    let (mut random, keys) = (
        fastrand::Rng::with_seed(seed),
        ["a", "b"].map(|key| format!("{key}:{seed}")),
    );
    let mut done = Vec::new();
    for _ in 0..STEPS {
        let step = Step::random(&mut random);
        let (theirs, ours) = (
            step.answer(server, &keys).await,
            step.answer(memory, &keys).await,
        );
        let before = done.join("\n  ");
        assert_eq!(
            theirs, ours,
            "Redis and memory differ. seed {seed}, after\n  {before}\n{step:?}"
        );
        done.push(format!("{step:?}: {ours}"));
    }
}

#[tokio::test]
async fn redis_and_the_memory_store_agree_on_random_requests() {
    let server = Server::start().await;
    let (redis, memory) = (connect(&server.url()).await.store(), MemoryStore::new());
    for seed in 0..150 {
        walk(&*redis, &memory, seed).await;
    }
}
