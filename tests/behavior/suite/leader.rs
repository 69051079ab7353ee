//! Tests leader election between processes.

use std::time::SystemTime;

use harness::process::{Child, emit};

use super::*;
use crate::context::connect_to;

tests![
    there_is_never_more_than_one_leader_even_when_candidates_fail(Url, Clock),
    a_leader_that_loses_its_lock_in_an_outage_is_re_elected_afterwards(Proxies, Clock),
    lead_returns_even_if_a_blocking_closure_spawned_by_the_leader_is_still_running(Clock)
];

async fn there_is_never_more_than_one_leader_even_when_candidates_fail(cx: &Context) {
    let (url, prefix) = cx.fixture.address(&cx.namespace).unwrap();
    let arguments = [url.as_str(), prefix.as_deref().unwrap_or_default()];
    let candidates = join_all((0..5).map(|_| Child::spawn("candidate", &arguments))).await;
    let (mut leader, mut token) = next_leader(&candidates, 0).await;
    for fault in ["kill", "pause", "revoke", "shut down"] {
        match fault {
            "kill" => leader.kill(),
            "pause" => leader.stop(),
            "revoke" => drop(cx.other.revoke("leader").await.unwrap()),
            _ => leader.end_input(),
        }
        let former = leader;
        (leader, token) = next_leader(&candidates, token).await;
        if fault == "pause" {
            former.cont();
        }
    }
    candidates.iter().for_each(Child::end_input);
    let ended = join_all(candidates.iter().map(Child::wait)).await;
    assert_eq!(
        ended.iter().filter(|ended| ended.status.success()).count(),
        4,
        "all end well but the killed one"
    );
    let mut terms: Vec<_> = candidates.iter().flat_map(terms).collect();
    terms.sort_by_key(|term| term.token);
    assert!(
        terms.windows(2).all(|pair| pair[0].until < pair[1].from),
        "two leases were valid at once: {terms:?}"
    );
}

/// Waits for a leader whose fencing token is higher than `token`. Returns the leader and its token.
async fn next_leader(candidates: &[Child], token: u128) -> (&Child, u128) {
    let latest = || {
        candidates
            .iter()
            .flat_map(|one| terms(one).into_iter().map(move |term| (one, term.token)))
            .max_by_key(|led| led.1)
    };
    until("the next leader", async || {
        latest().is_some_and(|(_, latest)| latest > token)
    })
    .await;
    latest().unwrap()
}

/// The period during which a leader could assume that its lease was valid.
#[derive(Debug)]
struct Term {
    token: u128,
    from: u128,
    until: u128,
}

fn terms(candidate: &Child) -> Vec<Term> {
    let mut terms: Vec<Term> = Vec::new();
    for line in candidate.output().lines() {
        let mut words = line.split(' ');
        let (event, numbers) = (
            words.next(),
            words
                .filter_map(|word| word.parse().ok())
                .collect::<Vec<_>>(),
        );
        match (event, &numbers[..], terms.last_mut()) {
            (Some("@leads"), &[token, from], _) => terms.push(Term {
                token,
                from,
                until: from,
            }),
            (Some("@valid"), &[until], Some(term)) => term.until = term.until.max(until),
            (Some("@stopped"), &[at], Some(term)) => term.until = term.until.min(at),
            _ => {}
        }
    }
    terms
}

fn micros() -> u128 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros()
}

/// A child process that campaigns for leadership until its stdin is closed.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn candidate(arguments: &[String]) {
    struct Stopped;
    impl Drop for Stopped {
        fn drop(&mut self) {
            emit("stopped", micros());
        }
    }
    let builder = connect_to(
        &arguments[0],
        Some(arguments[1].as_str()).filter(|prefix| !prefix.is_empty()),
    );
    let locks = builder.command_timeout(LONG).build().await.unwrap();
    let leading = locks
        .lock("leader")
        .ttl(SHORT_TTL / 2)
        .fencing_token(true)
        .lead(|lease| async move {
            let _stopped = Stopped;
            emit(
                "leads",
                format!("{} {}", lease.fencing_token().unwrap(), micros()),
            );
            // Read the clock before checking the lease, so that a pause between the two can only
            // make the reported leadership period shorter.
            while let (now, false) = (micros(), lease.is_stopping()) {
                emit("valid", now + lease.remaining().as_micros());
                drop(tokio::time::timeout(Duration::from_millis(100), lease.stopping()).await);
            }
        });
    let shutdown = async {
        tokio::task::spawn_blocking(|| std::io::stdin().lines().count())
            .await
            .unwrap();
        locks.shutdown(LONG).await;
    };
    tokio::join!(leading, shutdown).0.unwrap();
}

async fn a_leader_that_loses_its_lock_in_an_outage_is_re_elected_afterwards(cx: &Context) {
    let (locks, lease) = (cx.impatient().await, RefCell::new(None::<Lease>));
    let leading = locks.lock("k").ttl(SHORT_TTL / 4).lead(|term| {
        let is_first = lease.replace(Some(term)).is_none();
        async move {
            if is_first {
                pending::<()>().await;
            }
        }
    });
    let outage = async {
        until("the first term", async || lease.borrow().is_some()).await;
        let first = lease.borrow().clone().unwrap();
        cx.servers().begin(Outage::Refusal).await;
        first.lost().await;
        // Keep the outage going until the former leader tries to acquire the lock again, which
        // takes at most 1.5 s.
        sleep(Duration::from_secs(2)).await;
        cx.servers().end(Outage::Refusal).await;
    };
    assert_eq!(tokio::join!(leading, outage).0.unwrap(), Some(()));
}

async fn lead_returns_even_if_a_blocking_closure_spawned_by_the_leader_is_still_running(
    cx: &Context,
) {
    let ((_open, gate), mut terms) = (std::sync::mpsc::channel::<()>(), 0);
    let mut gate = Some(gate);
    let leading = cx.locks.lock("k").ttl(LONG).lead(|lease| {
        let gate = gate.take().unwrap();
        terms += 1;
        async move { drop(lease.spawn_blocking(move || gate.recv())) }
    });
    assert_eq!((leading.await.unwrap(), terms), (Some(()), 1));
}
