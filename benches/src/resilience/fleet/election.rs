//! Runs a leader election among service instances that compete for one lock.

use std::time::Instant;

use distlock::LockManager;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::timeout;

use crate::resilience::service::seconds;

pub(super) struct Election {
    /// The channel on which each instance sends its lock manager when it becomes the leader.
    elected: UnboundedSender<LockManager>,
    terms: UnboundedReceiver<LockManager>,
    leader: LockManager,
}

impl Election {
    /// Starts an election, and waits until one of the instances is the leader. The instances keep
    /// competing for the lock even after the election is dropped.
    pub(super) async fn among(replicas: &[LockManager]) -> Election {
        let (elected, mut terms) = unbounded_channel();
        for locks in replicas {
            campaign(locks.clone(), elected.clone());
        }
        let leader = next_leader(&mut terms).await;
        Election {
            elected,
            terms,
            leader,
        }
    }

    pub(super) fn join(&self, locks: LockManager) {
        campaign(locks, self.elected.clone());
    }

    /// Shuts the leader down, and returns how many seconds it takes until a new leader is elected.
    pub(super) async fn hand_over(&mut self) -> f64 {
        // Find the current leader first. It may have changed, because a leader can lose its lock
        // when the store is overloaded.
        while let Ok(leader) = self.terms.try_recv() {
            self.leader = leader;
        }

        let (begin, leader) = (Instant::now(), self.leader.clone());
        tokio::spawn(async move { leader.shutdown(seconds(10)).await });
        self.leader = next_leader(&mut self.terms).await;
        begin.elapsed().as_secs_f64()
    }
}

fn campaign(locks: LockManager, elected: UnboundedSender<LockManager>) {
    let request = locks.lock("leader");
    tokio::spawn(request.lead(move |lease| {
        let _ = elected.send(locks.clone());
        async move { lease.stopping().await }
    }));
}

async fn next_leader(terms: &mut UnboundedReceiver<LockManager>) -> LockManager {
    let term = timeout(seconds(120), terms.recv()).await;
    term.expect("a replica leads").unwrap()
}
