//! Tests which commands a call sends to Redis, and what it stores there.

use super::*;

#[tokio::test]
async fn each_retry_sends_exactly_one_lock_request() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    warm_up(&manager).await;
    let monitor = server.monitor().await;
    for retry in [0, 1, 3] {
        let key = format!("k{retry}");
        server.set_for(&redis_key(&key), ANOTHER, FOREVER).await;
        let body = Body::default();
        let request = manager.lock(&key).retry(retry).backoff(fast_backoff());
        let outcome: Result<(), Failure> = request.run(body.clone().future(Ok(()))).await;
        let Err(Failure::Lock(error)) = outcome else {
            panic!("{outcome:?}")
        };
        says_who_holds(&error, &key, retry + 1);
        assert_eq!(body.starts(), 0, "the body ran without its lock");
        let mut tries = commands_for(&monitor, &key).await;
        // Count only the attempts to acquire the lock. Ignore the command with which the test
        // created the key, and the reads that look up the holder and the remaining time.
        let asks = |line: &str| {
            ["\"get\"", "\"getrange\"", "\"pttl\""]
                .iter()
                .any(|name| line.to_lowercase().contains(name))
        };
        tries.retain(|line| !line.contains(ANOTHER) && !asks(line));
        assert_eq!(
            tries.len(),
            usize::try_from(retry + 1).unwrap(),
            "retry = {retry}: {tries:#?}"
        );
        assert_eq!(server.get(&redis_key(&key)).await.as_deref(), Some(ANOTHER));
    }
}

fn says_who_holds(error: &LockError, held: &str, tries: u32) {
    let LockError::Busy {
        key,
        holder,
        remaining,
        attempts,
        ..
    } = error
    else {
        panic!("{error:?}")
    };
    assert_eq!(
        (key.as_str(), holder.as_str(), *attempts),
        (held, "another-host/1", tries)
    );
    assert!(
        *remaining > FOREVER / 2 && *remaining <= FOREVER,
        "{remaining:?}"
    );

    assert!(error.is_busy() && error.is_transient());
    let text = error.to_string();
    assert!(
        text.starts_with(&format!(
            "lock `{held}` is held by another-host/1, and expires in "
        )),
        "{text}"
    );
}

#[tokio::test]
async fn a_saved_result_is_fetched_with_one_command_and_has_an_expiry() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    pay(manager.lock("k"), 1).await.unwrap();
    let monitor = server.monitor().await;
    assert_eq!(pay(manager.lock("k"), 2).await.unwrap(), 1);
    assert_eq!(commands_for(&monitor, "k").await.len(), 1);
    assert_eq!(server.keys().await, [result_of("k")]);
    assert!((300_000..=600_000).contains(&server.pttl(&result_of("k")).await));
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_key_expires_after_its_ttl() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    for millis in [600_001, 5_400_000, 86_400_000_i64] {
        let before = time(&server).await;
        let guard = hold(
            manager
                .lock("k")
                .ttl(Duration::from_millis(millis.unsigned_abs())),
        )
        .await;
        let expiry: i64 = server
            .query(cmd("PEXPIRETIME").arg(redis_key("k")))
            .await
            .unwrap();
        assert!(
            (before..=time(&server).await).contains(&(expiry - millis)),
            "{millis}"
        );
        guard.release().await.unwrap();
    }
    assert_eq!(
        server.keys().await,
        [""; 0],
        "nobody asked for a fencing token"
    );
}

#[tokio::test]
async fn a_multi_key_call_writes_nothing_if_one_of_its_keys_is_already_locked() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    server.set_for(&redis_key("b"), ANOTHER, FOREVER).await;
    let monitor = server.monitor().await;
    let outcome = manager
        .lock_all(["a", "b", "c"])
        .retry(2)
        .backoff(fast_backoff())
        .acquire()
        .await;
    let Err(LockError::Busy {
        key,
        holder,
        attempts,
        ..
    }) = outcome
    else {
        panic!("{outcome:?}")
    };
    assert_eq!(
        (key.as_str(), holder.as_str(), attempts),
        ("b", "another-host/1", 3)
    );
    assert_eq!(server.keys().await, [redis_key("b")]);
    let sent = monitor.lines_with(&[]).await;
    assert!(
        !sent
            .iter()
            .any(|line| line.to_lowercase().contains("\"set\"")),
        "nothing was set: {sent:#?}"
    );
}

/// Keys that, without escaping, would collide with each other or with another lock's helper keys.
const ODD: &[&str] = &[
    "a", "a}", "a%7D", "a%", "a%25", "{a}", "{a", "}", "{}", "a}:queue", "a:b", "a\r\nb", "a\0b",
    "ä", " ",
];

#[tokio::test]
async fn special_characters_are_escaped_so_that_the_whole_key_is_inside_the_hash_tag() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    let mut guards = Vec::new();
    for key in ODD {
        guards.push(
            manager
                .lock(*key)
                .acquire()
                .await
                .unwrap_or_else(|why| panic!("{key:?}: {why}")),
        );
        assert!(
            manager
                .lock(*key)
                .acquire()
                .await
                .is_err_and(|error| error.is_busy()),
            "{key:?} is not locked"
        );
    }
    let names = server.keys().await;
    assert_eq!(names.len(), ODD.len(), "{names:?}");
    for name in &names {
        let tag = name
            .strip_prefix("lock:{")
            .and_then(|rest| rest.strip_suffix('}'));
        assert!(
            tag.is_some_and(|tag| !tag.is_empty() && !tag.contains('}')),
            "{name:?}"
        );
    }
    for guard in guards {
        guard.release().await.unwrap();
    }
}

/// This only works because the client explicitly coalesces its writes. On a worker thread, Tokio
/// normally runs the connection's writer task right after each caller, so each command would get
/// its own socket write.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn concurrent_commands_share_a_socket_write() {
    const CALLS: u64 = 100;
    let server = Server::start().await;
    let locks = connect(&server.url()).await;
    let reads = || statistic(&server, "total_reads_processed");
    let before = reads().await;
    let calls = tokio::spawn(async move {
        let calls: Vec<_> = (0..CALLS)
            .map(|id| tokio::spawn(locks.lock(format!("k{id}")).acquire()))
            .collect();
        join_all(calls).await
    });
    let guards = calls.await.unwrap();
    let reads = reads().await - before;
    assert!(
        guards.iter().all(|guard| matches!(guard, Ok(Ok(_)))),
        "{guards:?}"
    );
    assert!(
        reads < CALLS / 2,
        "the server has read {reads} times for {CALLS} commands"
    );
}

#[tokio::test]
#[ignore = "races a clock"]
async fn flushed_scripts_are_sent_again() {
    let server = Server::options().user(&acl::documented_acl()).start().await;
    let manager = connect(&acl::url(&server)).await;
    for mode in Mode::ALL {
        server.flush_scripts().await;
        let guard = mode
            .lock(&manager, "k")
            .ttl(SHORT_TTL)
            .wait(LONG)
            .acquire()
            .await
            .unwrap();
        server.flush_scripts().await;
        until_renewed(&server, "k").await;
        server.flush_scripts().await;
        let before = server.calls().await["eval"];
        guard.release().await.unwrap();
        assert!(server.calls().await["eval"] > before && !server.exists(&redis_key("k")).await);
    }
}
