//! Defines the two tasks that pass exclusive locks from one client to another.
//!
//! Every client runs both tasks. The first suspends a lock and pushes its ticket onto a Redis list,
//! on a server that isn't subject to faults. The second polls that list and tries to resume the
//! lock with each new ticket, so all clients race for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use distlock::{LockError, LockGuard, LockRequest, Ticket};
use fastrand::Rng;
use harness::holders::Kind;
use redis::cmd;
use sha2::{Digest, Sha256};
use tokio::time::sleep;

use super::bodies::{Work, Worker};
use super::calls::{Call, journaled, keys};
use super::{ttl, wait};
use crate::scale::scaled_millis;
use crate::timestamp::Timestamp;

/// The Redis list of published tickets, newest first. Each entry is `<key number> <ticket>`.
const TICKETS: &str = "tickets";

/// When a client reuses an old ticket, it picks from this many recent tickets.
const EARLIER_TICKETS: u32 = 10;

pub(super) async fn suspend_on(worker: Worker, mut random: Rng, stopping: Arc<AtomicBool>) {
    while !stopping.load(Ordering::Relaxed) {
        let [key, _] = keys(&mut random, Call::Suspended, false, worker.preferred_key);
        let call = Box::pin(suspend(&worker, key, random.fork()));
        let outcome = journaled(&worker, &mut random, Call::Suspended, key, call).await;

        // Delay publishing the ticket, to test that the lock stays held until the ticket is used.
        // Some tickets are never published, and their locks must stay held until they expire.
        sleep(scaled_millis(random.u64(..60))).await;
        if let (Some(Ok(ticket)), 1..) = (outcome, random.u8(..10)) {
            let push = cmd("LPUSH")
                .arg(TICKETS)
                .arg(format!("{key} {ticket}"))
                .clone();
            push.query_async::<()>(&mut worker.store.clone())
                .await
                .expect("nothing happens to the store");
        }

        // Pause, so that the other calls get a chance to lock these keys.
        sleep(scaled_millis(random.u64(..1_500))).await;
    }
}

pub(super) async fn resume_on(worker: Worker, mut random: Rng, stopping: Arc<AtomicBool>) {
    let mut latest = None;
    while !stopping.load(Ordering::Relaxed) {
        // Pause before polling again.
        sleep(scaled_millis(random.u64(10..40))).await;
        let newest = published(&worker, 0).await;
        if newest == latest {
            continue;
        }
        latest = newest;

        // Try some tickets a second time, because data loss in the store could make a used ticket
        // valid again.
        let again = match random.u8(..4) {
            0 => latest.clone(),
            1 => published(&worker, random.u32(..EARLIER_TICKETS)).await,
            _ => None,
        };
        for (key, ticket) in latest.iter().chain(&again) {
            let call = Box::pin(resume(&worker, *key, ticket, random.fork()));
            journaled(&worker, &mut random, Call::Resumed, *key, call).await;
        }
    }
}

async fn published(worker: &Worker, index: u32) -> Option<(u32, String)> {
    let get = cmd("LINDEX").arg(TICKETS).arg(index).clone();
    let entry: Option<String> = get
        .query_async(&mut worker.store.clone())
        .await
        .expect("nothing happens to the store");
    let (key, ticket) = entry.as_ref()?.split_once(' ')?;
    Some((key.parse().ok()?, ticket.to_owned()))
}

async fn suspend(worker: &Worker, key: u32, mut random: Rng) -> Result<Ticket, LockError> {
    let key = format!("x:{key}");
    let lock = request(worker, &key, &mut random).wait(wait());
    let guard = lock.acquire().await?;
    work(worker, &key, &guard, &mut random).await?;

    // Suspend the lock for a full ttl. If a reply is lost, a shorter suspension could expire before
    // the request is retried, and the call would then report a lost lock before its lease deadline.
    let sent = Timestamp::now();
    let ticket = guard.suspend(ttl()).await?;

    let token = token_of(ticket.as_ref(), &key);
    let line = format!("suspended {key} {token} {sent}");
    worker.journal.note(&worker.name, &line);
    Ok(ticket)
}

async fn resume(worker: &Worker, key: u32, ticket: &str, mut random: Rng) -> Result<(), LockError> {
    let key = format!("x:{key}");
    let token = token_of(ticket, &key);
    let note = |line: String| worker.journal.note(&worker.name, &line);

    note(format!("resumes {token}"));
    let lock = request(worker, &key, &mut random).resume(ticket);
    let guard = lock.acquire().await?;
    note(format!("resumed {key} {token}"));

    work(worker, &key, &guard, &mut random).await?;
    guard.release().await
}

/// Builds a lock request. Half of the requests ask for a fencing token, in which case resuming the
/// lock takes a second request to the store.
fn request(worker: &Worker, key: &str, random: &mut Rng) -> LockRequest {
    let lock = worker.locks.lock(key).ttl(ttl());
    lock.fencing_token(random.bool())
}

async fn work(
    worker: &Worker,
    key: &str,
    guard: &LockGuard,
    random: &mut Rng,
) -> Result<(), LockError> {
    let work = Work {
        steps: random.u32(2..10),
        writes: random.bool(),
        checks_lease: true,
    };
    worker
        .work(Kind::Exclusive, &[key], guard.lease(), work)
        .await
}

/// Derives a suspended lock's token from its ticket, as specified in `FORMATS.md`.
fn token_of(ticket: &str, key: &str) -> String {
    let secret = u128::from_str_radix(&ticket.replace('-', ""), 16).expect("a UUID");
    let hash = Sha256::new()
        .chain_update(secret.to_be_bytes())
        .chain_update(key);

    let mut bytes: [u8; 16] = *hash.finalize().first_chunk().expect("32 bytes");
    (bytes[6], bytes[7], bytes[8]) = (0x8d, 0x15, (bytes[8] & 0x3f) | 0x80);

    let hex = format!("{:032x}", u128::from_be_bytes(bytes));
    [0..8, 8..12, 12..16, 16..20, 20..32]
        .map(|group| &hex[group])
        .join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_derived_from_a_ticket_matches_the_documented_example() {
        let token = token_of("0f8fad5b-d9cb-469f-a165-70867728950e", "seat:12A");
        assert!(include_str!("../../../../FORMATS.md").contains(&token));
    }
}
