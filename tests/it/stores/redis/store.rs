//! Tests the Redis `Store` directly, to cover responses that a lock manager doesn't expose.

use distlock::store::{
    Acquired, Lock, LockMode, Released, Renewed, Save, Store, StoreError, WaitEvent,
};
use futures_util::FutureExt;

use super::*;

const OURS: &str = "00000000-0000-4000-8000-000000000001";
const THEIRS: &str = "00000000-0000-4000-8000-000000000002";

fn lock<'a>(key: &'a str, token: &'a str) -> Lock<'a> {
    let mut lock = Lock::new(key, token, FOREVER);
    lock.timeout = LONG;
    lock
}

/// Returns a request for the lock on `k` with a short timeout, for tests that want it to time out.
fn hasty() -> Lock<'static> {
    let mut lock = lock("k", OURS);
    lock.timeout = TIMEOUT;
    lock
}

fn waiting(token: &str) -> Lock<'_> {
    let mut lock = lock("k", token);
    lock.waits = true;
    lock
}

fn saving<'a>(result: &'a str, mut lock: Lock<'a>) -> Lock<'a> {
    lock.save = Some(Save {
        result,
        keep: FOREVER,
        late: true,
    });
    lock
}

async fn granted(store: &dyn Store, lock: Lock<'_>) {
    let answer = store.acquire(&[lock]).await;
    assert!(matches!(answer, Ok(Acquired::Granted(_))), "{answer:?}");
}

/// Releases the locks, and returns the responses in the same order as the locks.
async fn released(store: &dyn Store, locks: &[Lock<'_>]) -> Vec<Released> {
    let answers = Mutex::new(Vec::new());
    store
        .release(locks, &|index, answer| {
            answers.lock().unwrap().push((index, answer.unwrap()));
        })
        .await;
    in_order(answers, locks.len())
}

async fn renewed(store: &dyn Store, locks: &[Lock<'_>]) -> Vec<Renewed> {
    let answers = Mutex::new(Vec::new());
    store
        .renew(locks, &|index, answer| {
            answers.lock().unwrap().push((index, answer.unwrap()));
        })
        .await;
    in_order(answers, locks.len())
}

fn in_order<T>(answers: Mutex<Vec<(usize, T)>>, count: usize) -> Vec<T> {
    let mut answers = answers.into_inner().unwrap();
    answers.sort_by_key(|(index, _)| *index);
    assert!(
        answers.iter().map(|(index, _)| *index).eq(0..count),
        "each lock must have one answer"
    );
    answers.into_iter().map(|(_, answer)| answer).collect()
}

#[tokio::test]
async fn an_uncontended_lock_takes_two_requests() {
    let (server, _link, manager) = proxied().await;
    let before = server.calls().await;
    granted(&manager.store(), lock("k", OURS)).await;
    assert_eq!(
        server.get(&redis_key("k")).await.unwrap(),
        format!("{OURS}/test/")
    );
    assert_eq!(
        released(&manager.store(), &[lock("k", OURS)]).await,
        [Released {
            held: true,
            settled: true
        }]
    );
    let after = server.calls().await;
    let more = |name: &str| after.get(name).unwrap_or(&0) - before.get(name).unwrap_or(&0);
    assert_eq!(["set", "evalsha", "eval", "pttl"].map(more), [1, 1, 0, 0]);
}

#[tokio::test]
async fn a_batch_with_both_read_and_exclusive_locks_returns_one_response_per_lock() {
    let (server, _link, manager) = proxied().await;
    let store = manager.store();
    let keys: Vec<_> = (0..20).map(|number| format!("k{number}")).collect();
    let is_ours: Vec<_> = (0..20).map(|number| number % 3 != 0).collect();
    let mut locks = Vec::new();
    for (number, key) in keys.iter().enumerate() {
        let mut lock = lock(key, if is_ours[number] { OURS } else { THEIRS });
        lock.mode = if number.is_multiple_of(4) {
            LockMode::Read
        } else {
            LockMode::Exclusive
        };
        granted(&store, lock).await;
        lock.token = OURS;
        locks.push(lock);
    }
    let extended: Vec<_> = renewed(&store, &locks)
        .await
        .iter()
        .map(|answer| *answer == Renewed::Extended)
        .collect();
    assert_eq!(extended, is_ours);
    assert_eq!(
        released(&store, &locks)
            .await
            .iter()
            .map(|answer| answer.held)
            .collect::<Vec<_>>(),
        is_ours
    );
    assert_eq!(server.dbsize().await, 7);
}

/// The first request acquires the lock, but its reply is lost, and the retry can't connect. The
/// error must still show that a request went unanswered.
#[tokio::test]
async fn a_lost_reply_is_still_reported_when_the_retry_cannot_connect() {
    let (server, link, manager) = proxied().await;
    let gone = Server::start().await;
    gone.kill();
    link.lead_to(&gone);
    link.arm("{k}", 0, Trip::LoseReply(Duration::ZERO));
    let error = manager
        .store()
        .acquire(&[lock("k", OURS)])
        .await
        .unwrap_err();
    assert!(server.exists(&redis_key("k")).await);
    assert!(error.is_unanswered(), "{error}");
}

#[tokio::test]
async fn release_confirms_that_the_lock_is_free_after_an_acquisition_was_cancelled() {
    let (server, link, manager) = proxied().await;
    let store = manager.store();
    for locks in [&[lock("a", OURS)][..], &[lock("b", OURS), lock("c", OURS)]] {
        link.hold(Way::Requests);
        tokio::time::timeout(TIMEOUT / 5, store.acquire(locks))
            .await
            .unwrap_err();
        let (answers, ()) = tokio::join!(released(&store, locks), async { link.pass() });
        assert!(answers.iter().all(|answer| answer.settled));
        assert_eq!(server.dbsize().await, 0);
    }
}

#[tokio::test]
async fn a_release_does_not_wait_for_a_silent_connection() {
    let (_server, link, manager) = proxied_fail_fast().await;
    let store = manager.store();
    link.arm("{k}", 0, Trip::Silence);
    assert!(store.acquire(&[hasty()]).await.unwrap_err().is_unanswered());
    let mut patient = lock("k", OURS);
    patient.timeout = FOREVER;
    granted(&store, patient).await;
    assert_eq!(
        soon("the release", released(&store, &[patient])).await,
        [Released {
            held: true,
            settled: false
        }]
    );
}

/// The old connection stops delivering replies, but its requests still reach the server. The
/// release must not be tried on that connection first. If it were, it would free the lock, and the
/// retry on the new connection would report the lock as lost.
#[tokio::test]
#[ignore = "races a clock"]
async fn release_does_not_report_the_lock_as_lost_after_a_connection_hangs() {
    let (server, link, manager) = proxied_fail_fast().await;
    let (store, other) = (manager.store(), connect(&server.url()).await);
    // Send one release first, so that the server has loaded the release script.
    assert!(!released(&other.store(), &[waiting(OURS)]).await[0].held);
    link.arm("{k}", 0, Trip::LateReply(LONG));
    assert!(store.acquire(&[hasty()]).await.unwrap_err().is_unanswered());
    granted(&store, hasty()).await;
    tokio::spawn(other.lock("k").wait(LONG).acquire());
    until_waiters(&server, "k", 1).await;
    assert!(released(&store, &[hasty()]).await[0].held);
}

#[tokio::test]
async fn waiting_for_a_lock_emits_an_event_for_each_attempt_busy_reply_and_error() {
    let (server, _link, manager) = proxied().await;
    let store = manager.store();
    granted(&store, lock("k", THEIRS)).await;
    let events = Mutex::new(Vec::new());
    let report = |event: WaitEvent<'_>| {
        events.lock().unwrap().push(match event {
            WaitEvent::Refused(refusal) => refusal.holder.clone(),
            WaitEvent::Failed(_) => "failed".to_owned(),
            WaitEvent::Asking => "Asking".to_owned(),
        });
    };
    let reported = async |what: &str| {
        eventually(what, async || {
            events.lock().unwrap().iter().any(|event| event == what)
        })
        .await;
    };
    let release = async {
        reported("test").await;
        server.readonly().await;
        reported("failed").await;
        server.writable().await;
        released(&store, &[lock("k", THEIRS)]).await;
    };
    let wait = store.wait(waiting(OURS), &report).unwrap();
    let (answer, ()) = soon("the lock", async { tokio::join!(wait, release) }).await;
    assert!(
        matches!(&answer, Ok(Acquired::Granted(grant)) if !grant.contended),
        "nobody else waits: {answer:?}"
    );
    let events = events.into_inner().unwrap();
    assert!(
        events[..2] == ["Asking", "test"] && events.last().unwrap() == "Asking",
        "{events:?}"
    );
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_lock_left_on_a_redlock_server_after_a_lost_reply_does_not_block_the_next_attempt() {
    let servers = join_all((0..3).map(|_| Server::start())).await;
    let links = join_all(servers.iter().map(Proxy::start)).await;
    let manager = base_builder()
        .redlock(links.iter().map(Proxy::url))
        .build()
        .await
        .unwrap();
    let store = manager.store();
    let locks = [lock("k", OURS)];
    warm_up(&manager).await;
    join_all(servers.iter().map(until_empty)).await;
    links[0].refuse().await;
    // Server 1 sets the lock, but its reply is lost, and its connection breaks before the rollback
    // reaches it.
    links[1].hold(Way::Replies);
    links[1].arm(&redis_key("k"), 1, Trip::Reset);
    assert!(store.acquire(&[hasty()]).await.unwrap_err().is_unanswered());
    assert!(servers[1].exists(&redis_key("k")).await);
    links[1].reset();
    links[1].pass();
    eventually("a grant", async || {
        matches!(store.acquire(&locks).await, Ok(Acquired::Granted(_)))
    })
    .await;
    assert_eq!(renewed(&store, &locks).await, [Renewed::Extended]);
    links[0].accept().await;
    assert!(released(&store, &locks).await[0].held);
    join_all(servers.iter().map(until_empty)).await;
}

/// The batch script can't handle a lock that has readers, so the client normally resends such a
/// request using the general-purpose script. It must not do so if the call has been cancelled.
#[tokio::test]
async fn a_cancelled_request_in_a_batch_is_not_resent() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let readers = ["cancelled", "awaited"].map(|key| hold(Read.lock(&manager, key).ttl(FOREVER)));
    let _readers = join_all(readers).await;
    let [first, cancelled, awaited] = ["first", "cancelled", "awaited"].map(|key| {
        let mut lock = lock(key, OURS);
        (lock.idempotent, lock.timeout) = (true, LONG);
        [lock]
    });

    let (store, monitor) = (manager.store(), server.monitor().await);
    assert!(store.acquire(&first).now_or_never().is_none());
    assert!(store.acquire(&cancelled).now_or_never().is_none());
    assert!(matches!(
        store.acquire(&awaited).await,
        Ok(Acquired::Refused(_))
    ));

    assert!(commands_for(&monitor, "awaited").await.len() > 1);
    assert_eq!(commands_for(&monitor, "cancelled").await.len(), 1);
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_request_still_receives_its_reply_if_its_future_is_polled_late() {
    for is_batched in [true, false] {
        // Retry with longer timeouts, because on a slow machine the request may really time out.
        let mut timeout = TIMEOUT;
        while let Err(error) = acquire_and_poll_late(is_batched, timeout).await {
            assert!(timeout < LONG, "{error}");
            timeout *= 4;
        }
    }
}

/// Starts an acquisition that will have to be resent, and doesn't poll it again until `timeout` has
/// passed. A batched request has to be resent because the batch script can't handle shared locks.
/// An unbatched request has to be resent because the server hasn't loaded its script.
async fn acquire_and_poll_late(is_batched: bool, timeout: Duration) -> Result<(), StoreError> {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let manager = connect(&link.url()).await;
    warm_up(&manager).await;
    let _reader = hold(Read.lock(&manager, "k").ttl(FOREVER)).await;
    if !is_batched {
        server.flush_scripts().await;
    }
    let mut locks = [hasty()];
    (locks[0].idempotent, locks[0].timeout) = (true, timeout);

    let store = manager.store();
    if is_batched {
        let first = [lock("first", OURS)];
        assert!(store.acquire(&first).now_or_never().is_none());
    }
    let mut acquiring = store.acquire(&locks);
    assert!(acquiring.as_mut().now_or_never().is_none());
    sleep(timeout + TIMEOUT / 10).await;

    link.arm("{k}", 0, Trip::LateReply(TIMEOUT / 10));
    let answer = acquiring.await?;
    assert!(matches!(answer, Acquired::Refused(_)), "{answer:?}");
    Ok(())
}

/// A call retries although its first request has set the lock, for example because that grant came
/// too late to use. A release that overtakes the retry finds the lock held, but the retry will
/// still set it again.
#[tokio::test]
async fn a_late_retry_of_a_granted_request_leaves_no_lock() {
    let (server, link, manager) = proxied().await;
    let (store, mut retry) = (manager.store(), lock("k", OURS));
    granted(&*store, retry).await;
    retry.asked_before = true;
    // Load the script that a retry uses, so that the delayed request can run.
    granted(&*store, retry).await;

    link.arm("{k}", 0, Trip::Late(Duration::from_secs(2)));
    tokio::select! {
        () = granted(&*store, retry) => {}
        () = link.tripped(1) => {}
    }

    // Release from another runtime, because it has its own connection.
    let release = move || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build().unwrap();
        runtime.block_on(released(&*store, &[retry]))[0]
    };
    assert!(tokio::task::spawn_blocking(release).await.unwrap().settled);

    link.delivered().await;
    assert_eq!(server.dbsize().await, 0);
}

/// While a runtime is idle, its connection neither reads replies nor enforces timeouts. A release
/// must not wait forever for a request on such a connection.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_release_does_not_hang_behind_a_request_on_an_idle_runtime() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    warm_up(&manager).await;
    server.set_for(&redis_key("k"), ANOTHER, FOREVER).await;

    let store = manager.store();
    let (finish, finished) = std::sync::mpsc::channel::<()>();
    let (note_sent, sent) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let idle = builder.enable_all().build().unwrap();
        idle.block_on(async {
            store.connect().await.unwrap();
            assert!(store.acquire(&[hasty()]).now_or_never().is_none());
        });
        note_sent.send(()).unwrap();
        finished.recv().unwrap_err();
    });
    sent.await.unwrap();

    let (store, locks) = (manager.store(), [hasty()]);
    let release = store.release(&locks, &|_, answer| {
        assert!(!answer.is_ok_and(|it| it.settled));
    });
    tokio::time::timeout(LONG, release)
        .await
        .expect("the release hangs");
    drop(finish);
}

/// A call has left the queue with the lock, and has saved its result while a blocking closure still
/// uses the lock. One of the requests that it sent while waiting arrives only now.
#[tokio::test]
async fn a_late_request_from_the_queue_does_not_free_a_lock_that_has_a_result() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let (store, mut lock) = (manager.store(), waiting(OURS));
    (lock.idempotent, lock.timeout) = (true, LONG);
    let ask = async || store.wait(lock, &|_| ()).unwrap().await.unwrap();

    assert!(matches!(ask().await, Acquired::Granted(_)));
    renewed(&store, &[saving("receipt", lock)]).await;

    assert_eq!(ask().await, Acquired::Done("receipt".to_owned()));
    assert_eq!(renewed(&store, &[lock]).await, [Renewed::Extended]);
}

/// Two nested calls save their results with their caller's token, and the first result is forgotten
/// in between. A copy of the first save is delayed until before or after the second save.
#[rstest]
#[tokio::test]
async fn a_late_save_does_not_displace_a_newer_result(#[values(false, true)] arrives_last: bool) {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let (delayed, direct) = (connect(&link.url()).await, connect(&server.url()).await);
    let (delayed, store, mut lock) = (delayed.store(), direct.store(), lock("k", OURS));
    lock.timeout = LONG;
    let (first, second) = ([saving("first", lock)], [saving("second", lock)]);
    granted(&store, lock).await;

    link.arm("first", 0, Trip::Hold(Way::Requests));
    tokio::select! {
        _ = renewed(&delayed, &first) => panic!("the save wasn't held back"),
        () = link.tripped(1) => {}
    }
    renewed(&store, &first).await;
    assert!(store.forget(lock).await.unwrap());

    // A reply on the same connection shows that the delayed save has run.
    let deliver = async || {
        link.pass();
        delayed.result(lock).await.unwrap();
    };
    if !arrives_last {
        deliver().await;
    }
    assert_eq!(renewed(&store, &second).await, [Renewed::Extended]);
    deliver().await;

    assert_eq!(server.get(&result_of("k")).await.unwrap(), "second");
}
