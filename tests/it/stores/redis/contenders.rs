//! Provides callers that compete for one lock, and that panic if two of them hold it at the same
//! time.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;

pub(super) struct Contenders {
    turns: Arc<AtomicUsize>,
    tasks: tokio::task::JoinSet<()>,
}

impl Contenders {
    /// Starts one caller that waits and one that retries, each with its own lock manager.
    pub(super) async fn start(url: &str, key: &str) -> Contenders {
        let (turns, mut tasks) = (Arc::new(AtomicUsize::new(0)), tokio::task::JoinSet::new());
        for waits in [true, false] {
            tasks.spawn(contend(
                connect_fail_fast(url).await,
                key.to_owned(),
                waits,
                turns.clone(),
            ));
        }
        Contenders { turns, tasks }
    }

    pub(super) fn turns(&self) -> usize {
        self.turns.load(Ordering::SeqCst)
    }

    pub(super) async fn take_turns(&mut self, count: usize) {
        let before = self.turns();
        eventually("further turns", async || self.turns() >= before + count).await;
        assert!(
            self.tasks.try_join_next().is_none(),
            "a contender has panicked"
        );
    }
}

async fn contend(manager: LockManager, key: String, waits: bool, turns: Arc<AtomicUsize>) {
    loop {
        let request = manager.lock(&key).ttl(SHORT_TTL);
        let request = if waits {
            request.wait(LONG)
        } else {
            request.retry(u32::MAX)
        };
        let call = request.run(async {
            let turn = turns.fetch_add(1, Ordering::SeqCst) + 1;
            // Give the other caller time to try to acquire the lock.
            sleep(Duration::from_millis(50)).await;
            assert_eq!(turns.load(Ordering::SeqCst), turn, "two holders at once");
            Ok::<_, LockError>(())
        });
        if let Err(error) = call.await {
            assert!(error.is_transient() || error.is_lost(), "{error}");
        }
    }
}
