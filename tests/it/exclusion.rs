//! Never two at once.

use std::time::Duration;

use crate::calls::{Failure, connect};
use harness::holders::{Log, NotingPolls};
use harness::process::emit;
use harness::storm::{self, Storm};

const KEYS: u64 = 3;
const TTL: Duration = Duration::from_millis(600);

/// A role: locks one of a few keys again and again and works under it for a random time, as long as it lives.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn work(arguments: &[&str]) {
    let [url, log, seed] = arguments[..] else { panic!("{arguments:?}") };
    let (manager, log) = (connect(url).await, Log::open(log));
    let mut random = fastrand::Rng::with_seed(seed.parse().unwrap());
    emit("works", "");
    loop {
        let (key, steps) = (format!("k{}", random.u64(0..KEYS)), random.u32(1..100));
        let body = async {
            let holder = log.start(&key, &uuid::Uuid::new_v4().to_string());
            for _ in 0..steps {
                // The pace of the body's steps.
                tokio::time::sleep(Duration::from_millis(3)).await;
                holder.step();
            }
            Ok::<_, Failure>(())
        };
        let call = manager.lock(&key).ttl(TTL).retry(20).run(body);
        // Refused and lost are what this process has to live with.
        let _ = NotingPolls::of(call).await;
    }
}

#[tokio::test]
async fn eight_processes_that_are_killed_and_paused_at_random_never_overlap() {
    let Storm { holds, killed, paused } = storm::rage("exclusion: work", Duration::from_secs(30), 50..400).await;
    // Else the test proves nothing.
    assert!(holds.len() > 100 && killed > 3 && paused > 10, "too little happened");
}
