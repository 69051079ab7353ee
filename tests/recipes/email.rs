//! Tests the email recipe, with a provider that has a quota and a queue that redelivers messages.

use std::collections::BTreeSet;

use distlock::LockManager;
use distlock::test_util::{TestStore, crash_at_each_await};
use tokio::task::JoinSet;

use crate::fixture::*;

sample!("deduplicate-webhooks-and-queue-messages-2");
sample!("send-an-email-once-1");
sample!("send-an-email-once-2");

/// The number of sign-ups in a burst. It is high enough that some calls reach their `wait` timeout
/// before the rate limit lets them through.
const SIGN_UPS: u64 = 400;
const REFUSED: u64 = 1_000;
const UNANSWERED: u64 = 1_001;
const UNREACHABLE: u64 = 1_002;

/// The provider takes three seconds for each email to this user or a later one.
const SLOW: u64 = 2_000;

mod provider {
    use std::cell::RefCell;

    use tokio::time::Instant;

    use super::{HandlerError, REFUSED, SLOW, UNANSWERED, UNREACHABLE, record, seconds};

    thread_local! {
        static RECENT: RefCell<Vec<Instant>> = const { RefCell::new(Vec::new()) };
    }

    pub(super) async fn send(user: u64, subject: &str) -> Result<(), HandlerError> {
        RECENT.with_borrow_mut(|recent| {
            recent.retain(|sent| sent.elapsed().as_secs() < 1);
            recent.push(Instant::now());
            assert!(recent.len() <= 10, "the quota is exceeded");
        });

        record(format!("email {user}: {subject}"));
        match user {
            REFUSED => Err(HandlerError::Rejected("no such address".to_owned())),
            UNANSWERED => Err(anyhow::anyhow!("timeout").into()),
            UNREACHABLE => Err(HandlerError::Unavailable("connection refused".to_owned())),
            SLOW.. => {
                seconds(3).await;
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

/// Handles one delivery, and returns what the consumer would do with the message.
async fn answer(user: u64) -> &'static str {
    match send_voucher(user).await {
        Ok(()) => "ack",
        Err(error) if error.retry_after().is_some() => "retry",
        Err(_) => "dead letter",
    }
}

/// Delivers a message up to three times, and returns the consumer's responses.
async fn deliver(user: u64) -> Vec<&'static str> {
    let mut answers = Vec::new();
    while answers.len() < 3 && answers.last().is_none_or(|last| *last == "retry") {
        answers.push(answer(user).await);
    }
    answers
}

/// Handles all sign-ups concurrently on two instances of the service, and asserts that each user
/// receives exactly one email.
async fn burst<F>(handle: impl Fn(u64) -> F) -> Vec<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    let (store, locks) = start().await;
    let replicas = [locks.clone(), replica(&store).await];
    let calls = (0..SIGN_UPS).zip(replicas.iter().cycle());
    let tasks: JoinSet<_> = calls
        .map(|(user, locks)| locks.scope(handle(user)))
        .collect();
    let outcomes = tasks.join_all().await;

    let emails = effects("email");
    assert_eq!(emails.len(), outcomes.len());
    assert_eq!(BTreeSet::from_iter(emails).len(), outcomes.len());
    assert_eq!(locks.doubts("").await.unwrap(), []);
    outcomes
}

#[tokio::test(start_paused = true)]
async fn each_welcome_email_is_sent_once_even_if_a_burst_hits_the_rate_limit() {
    let were_refused = burst(|user| async move {
        let first = welcome(user).await;
        welcome(user).await.unwrap();
        first.is_err()
    });
    assert!(were_refused.await.contains(&true), "the burst is too small");
}

#[tokio::test(start_paused = true)]
async fn each_voucher_email_is_sent_once_even_if_a_burst_hits_the_rate_limit() {
    let answers = BTreeSet::from_iter(burst(deliver).await);
    assert_eq!(Vec::from_iter(answers), [vec!["ack"], vec!["retry", "ack"]]);
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_message_is_acknowledged_without_sending_a_second_email() {
    let (_, locks) = start().await;
    for _ in 0..2 {
        assert_eq!(locks.scope(deliver(7)).await, ["ack"]);
    }
    assert_eq!(effects("email").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn duplicate_voucher_requests_do_not_count_against_the_rate_limit() {
    let (_, locks) = start().await;
    locks.scope(send_voucher(7)).await.unwrap();

    let begun = tokio::time::Instant::now();
    for user in [7; 50].into_iter().chain([8]) {
        locks.scope(send_voucher(user)).await.unwrap();
    }
    assert_eq!(begun.elapsed().as_secs(), 0);
    assert_eq!(effects("email").len(), 2);
}

/// Runs `interrupt` while all permits are held, and asserts that a retry then sends the voucher.
async fn retry_after(interrupt: impl AsyncFnOnce(&TestStore, &LockManager)) {
    let (store, locks) = start().await;
    let mut permits = Vec::new();
    for _ in 0..10 {
        permits.push(locks.lock("mail").permits(10).acquire().await.unwrap());
    }

    interrupt(&store, &replica(&store).await).await;
    assert_eq!(effects("email"), [""; 0]);

    drop(permits);
    assert_eq!(locks.scope(deliver(7)).await, ["ack"]);
    assert_eq!(effects("email").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn failing_to_get_a_permit_does_not_leave_the_key_in_doubt() {
    retry_after(async |_, locks| {
        let refused = locks.scope(send_voucher(7)).await;
        let Err(HandlerError::Lock(error)) = refused else {
            panic!("{refused:?}");
        };
        assert!(
            error.is_busy() && !error.to_string().contains("deadlock"),
            "{error}"
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn cancellation_while_waiting_for_a_permit_does_not_leave_the_key_in_doubt() {
    retry_after(async |_, locks| drop_at(seconds(5), locks.scope(send_voucher(7))).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_crash_while_waiting_for_a_permit_does_not_leave_the_key_in_doubt() {
    retry_after(async |store, locks| {
        crash_at(seconds(5), store, "voucher:7", locks.scope(send_voucher(7))).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_while_waiting_for_a_permit_does_not_leave_the_key_in_doubt() {
    retry_after(async |_, locks| {
        let shutdown = async {
            seconds(5).await;
            locks.shutdown(Duration::from_secs(20)).await;
        };
        let (answer, ()) = tokio::join!(locks.scope(answer(7)), shutdown);
        assert_eq!(answer, "retry");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_in_doubt_message_goes_to_the_dead_letter_queue() {
    let (_, locks) = start().await;
    assert_eq!(
        locks.scope(deliver(UNANSWERED)).await,
        ["retry", "dead letter"]
    );
    assert_eq!(effects("email").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_definite_error_does_not_leave_the_key_in_doubt() {
    let (_, locks) = start().await;
    assert_eq!(locks.scope(deliver(REFUSED)).await, ["dead letter"]);
    assert_eq!(locks.scope(deliver(UNREACHABLE)).await, ["retry"; 3]);
    assert_eq!(locks.doubts("").await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_with_a_backlog_starts_no_more_emails_and_interrupts_none() {
    let (store, locks) = start().await;
    let calls = (SLOW..SLOW + 80).map(|user| locks.scope(send_voucher(user)));
    let calls: JoinSet<_> = calls.collect();
    seconds(1).await;
    locks.shutdown(Duration::from_secs(10)).await;

    let outcomes = calls.join_all().await;
    let is_rejected = |it: &&_| matches!(it, Err(HandlerError::Lock(LockError::ShuttingDown)));
    assert_eq!(outcomes.iter().filter(is_rejected).count(), 70);
    assert_eq!(outcomes.iter().flatten().count(), 10);
    assert_eq!(effects("email").len(), 10);
    assert_eq!(replica(&store).await.doubts("").await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn a_crash_at_any_point_sends_a_voucher_at_most_once_and_never_loses_it_silently() {
    start().await;
    let mut user = SLOW;
    crash_at_each_await(async |store| {
        user += 1;
        store.crash(|_| send_voucher(user)).await;

        let answers = replica(&store).await.scope(deliver(user)).await;
        let emails = effects(&format!("email {user}:")).len();
        assert!(
            matches!(
                (&answers[..], emails),
                (["ack"], 1) | (["dead letter"], 0 | 1)
            ),
            "{answers:?}, {emails}"
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_crash_at_any_point_does_not_lose_a_welcome_email() {
    start().await;
    let mut user = SLOW;
    crash_at_each_await(async |store| {
        user += 1;
        store.crash(|_| welcome(user)).await;

        replica(&store).await.scope(welcome(user)).await.unwrap();
        assert!((1..=2).contains(&effects(&format!("email {user}:")).len()));
    })
    .await;
}
