//! Tests how distlock treats data that other programs have stored under a lock's Redis keys.

use redis::Cmd;

use super::*;

async fn dump(server: &Server, name: &str) -> Vec<u8> {
    server.query(cmd("DUMP").arg(name)).await.unwrap()
}

/// Asserts that every kind of lock fails with `ForeignValue`, and that the value is left untouched.
async fn is_left_alone(server: &Server, what: &str, make: &[Cmd]) {
    let manager = connect(&server.url()).await;
    let name = redis_key("k");
    server.del(&name).await;
    for command in make {
        server.query::<redis::Value>(command).await.unwrap();
    }
    let (before, expiry) = (dump(server, &name).await, server.pttl(&name).await);
    for error in [
        manager.status("k").await.unwrap_err(),
        manager.revoke("k").await.unwrap_err(),
    ] {
        assert!(
            matches!(error, LockError::ForeignValue { .. }),
            "{what}: {error:?}"
        );
    }
    assert_eq!(manager.list("").into_vec().await.unwrap(), [], "{what}");
    for mode in Mode::ALL {
        for way in 0..3 {
            let request = match way {
                0 => mode.lock(&manager, "k"),
                // The error is permanent, so the call must fail immediately despite its unlimited
                // retries.
                1 => mode
                    .lock(&manager, "k")
                    .retry(u32::MAX)
                    .backoff(fast_backoff()),
                _ => mode.lock(&manager, "k").wait(LONG),
            };
            let outcome = soon("the call", request.acquire()).await;
            let Err(error) = outcome else {
                panic!("{what}, {mode:?}: it was locked")
            };
            assert!(
                matches!(&error, LockError::ForeignValue { key, .. } if key == "k"),
                "{what}, {mode:?}: {error:?}"
            );
            assert_eq!(
                dump(server, &name).await,
                before,
                "{what}, {mode:?}: it was changed"
            );
            let outcome = mode.of(manager.lock_all(["a", "k"])).acquire().await;
            assert!(
                matches!(&outcome, Err(LockError::ForeignValue { key, .. }) if key == "k"),
                "{what}, several of {mode:?}: {outcome:?}"
            );
            assert_eq!(
                dump(server, &name).await,
                before,
                "{what}, several of {mode:?}: it was changed"
            );
            let now = server.pttl(&name).await;
            assert!(
                if expiry == -1 {
                    now == -1
                } else {
                    now > 0 && now <= expiry
                },
                "{what}: {expiry} to {now}"
            );
            assert_eq!(
                server.keys().await,
                std::slice::from_ref(&name),
                "{what}, {mode:?}"
            );
        }
    }
}

fn expire() -> Cmd {
    cmd("PEXPIRE").arg(redis_key("k")).arg(600_000).clone()
}

#[tokio::test]
async fn values_of_other_types_are_reported_and_left_untouched() {
    let server = Server::start().await;
    let name = redis_key("k");
    let data = [
        (
            "a hash",
            cmd("HSET").arg(&name).arg("field").arg("v").clone(),
        ),
        ("a list", cmd("RPUSH").arg(&name).arg("v").clone()),
        ("a set", cmd("SADD").arg(&name).arg("r:v").clone()),
        (
            "a stream",
            cmd("XADD")
                .arg(&name)
                .arg("*")
                .arg("field")
                .arg("v")
                .clone(),
        ),
    ];
    for (what, make) in data {
        is_left_alone(&server, what, std::slice::from_ref(&make)).await;
        is_left_alone(&server, &format!("{what} that expires"), &[make, expire()]).await;
    }
    is_left_alone(
        &server,
        "a string",
        &[cmd("SET").arg(&name).arg("a cached page").clone()],
    )
    .await;
}

#[tokio::test]
async fn another_programs_sorted_sets_are_left_untouched() {
    let server = Server::start().await;
    let soon_to_be = time(&server).await + 300_000;
    let set = |member: &str, score: i64| {
        cmd("ZADD")
            .arg(redis_key("k"))
            .arg(score)
            .arg(member)
            .clone()
    };
    let share = format!("r:{ANOTHER}");
    for (what, score) in [
        ("long ago", 1),
        ("a time to come", soon_to_be),
        ("a huge score", 2_000_000_000_000_000),
    ] {
        let members = ["alice", "red", "r", "p", "parrot", "#", "#tag", &share];
        // Only test the last member, `share`, with the huge score. If its score were a plausible
        // expiry time, it would look like a real reader's entry.
        for member in &members[..if score > soon_to_be { 8 } else { 7 }] {
            let what = format!("a sorted set with `{member}` and {what}");
            is_left_alone(&server, &what, &[set(member, score)]).await;
            is_left_alone(
                &server,
                &format!("{what}, which expires"),
                &[set(member, score), expire()],
            )
            .await;
        }
    }
}

/// A lock that another client acquires with a hand-written `SET NX` uses the same Redis key as one
/// of distlock's plain locks.
#[tokio::test]
async fn set_nx_locks_and_all_lock_modes_exclude_each_other() {
    let server = Server::start().await;
    let manager = owned(&server, "ours").await;
    let name = redis_key("k");
    let by_hand = || {
        let mut set = cmd("SET");
        set.arg(&name).arg(ANOTHER).arg("NX").arg("PX").arg(600_000);
        let server = &server;
        async move {
            server
                .query::<Option<String>>(&set)
                .await
                .unwrap()
                .is_some()
        }
    };
    for mode in Mode::ALL {
        assert!(by_hand().await);
        let error = mode.lock(&manager, "k").acquire().await.unwrap_err();
        let LockError::Busy {
            holder, remaining, ..
        } = &error
        else {
            panic!("{mode:?}: {error:?}")
        };
        assert_eq!(holder, "another-host/1", "{mode:?}");
        assert!(
            *remaining > Duration::from_secs(500) && *remaining <= FOREVER,
            "{mode:?}: {remaining:?}"
        );
        assert_eq!(
            server.get(&name).await.as_deref(),
            Some(ANOTHER),
            "{mode:?}"
        );
        server.del(&name).await;

        let guard = mode.lock(&manager, "k").acquire().await.unwrap();
        let before = dump(&server, &name).await;
        assert!(!by_hand().await, "set by hand beside {mode:?}");
        assert_eq!(dump(&server, &name).await, before);
        guard.lease().ensure_held().unwrap();
        guard.release().await.unwrap();
        assert_eq!(server.keys().await, [""; 0]);
    }
}

#[tokio::test]
async fn release_succeeds_even_if_the_queue_or_reservation_key_contains_junk() {
    let server = Server::start().await;
    let manager = owned(&server, "ours").await;
    let data: [&[&str]; 5] = [
        &["RPUSH", "v"],
        &["SET", "v"],
        &["HSET", "f", "v"],
        &["SADD", "v"],
        &["ZADD", "5", "v"],
    ];
    for name in [reservation_of("k"), queue_of("k")] {
        for (mode, data) in Mode::ALL
            .into_iter()
            .flat_map(|mode| data.iter().map(move |data| (mode, data)))
        {
            let guard = mode.lock(&manager, "k").acquire().await.unwrap();
            server
                .query::<redis::Value>(cmd(data[0]).arg(&name).arg(&data[1..]))
                .await
                .unwrap();
            soon("the release", guard.release()).await.unwrap();
            assert!(
                !server.exists(&redis_key("k")).await,
                "{mode:?} with something else under {name}"
            );
            // The next caller may succeed or fail, but it must return promptly and leave the other
            // program's value untouched.
            match soon("the next one", mode.lock(&manager, "k").acquire()).await {
                Ok(guard) => soon("its release", guard.release()).await.unwrap(),
                Err(error) => assert!(!error.is_busy() && !error.is_lost(), "{mode:?}: {error:?}"),
            }
            assert_eq!(server.keys().await, std::slice::from_ref(&name), "{mode:?}");
            assert!(server.del(&name).await);
        }
    }
}

/// A writer that is retrying reserves the lock, to keep new readers out. In this test, the
/// reservation is replaced with another value, either before or after the writer acquires the lock.
#[tokio::test]
async fn a_writer_keeps_working_if_its_reservation_is_overwritten() {
    let server = Server::start().await;
    let (reader, writer) = (
        owned(&server, "reader").await,
        owned(&server, "writer").await,
    );
    for holds in [false, true] {
        let guard = Read.lock(&reader, "k").acquire().await.unwrap();
        let pause = Duration::from_millis(500);
        let request = Plain.lock(&writer, "k").retry(u32::MAX);
        let call = tokio::spawn(
            request
                .backoff(Backoff::new(pause, pause).unwrap())
                .acquire(),
        );
        eventually("the reservation", || async {
            server.exists(&reservation_of("k")).await
        })
        .await;
        let replace = async || {
            server
                .query::<()>(cmd("RPUSH").arg("list").arg("v"))
                .await
                .unwrap();
            server
                .query::<()>(cmd("RENAME").arg("list").arg(reservation_of("k")))
                .await
                .unwrap();
        };
        if !holds {
            replace().await;
        }
        guard.release().await.unwrap();
        let guard = soon("the writer", call).await.unwrap().unwrap();
        if holds {
            replace().await;
        }
        guard.release().await.unwrap();
        assert_eq!(server.keys().await, [reservation_of("k")]);
        assert!(server.del(&reservation_of("k")).await);
    }
}

/// Another program's value may be megabytes long, so the reply to a lock request must not include
/// all of it.
#[tokio::test]
async fn a_large_value_that_another_program_stored_in_the_lock_key_is_not_downloaded() {
    let server = Server::start().await;
    let manager = owned(&server, "ours").await;
    let (name, long) = (redis_key("k"), "x".repeat(5_000_000));
    let sent = || statistic(&server, "total_net_output_bytes");
    let soon_to_be = time(&server).await + 300_000;
    let data = [
        cmd("SET").arg(&name).arg(&long).clone(),
        cmd("SET")
            .arg(&name)
            .arg(format!("{ANOTHER}{long}"))
            .arg("PX")
            .arg(600_000)
            .clone(),
        cmd("ZADD")
            .arg(&name)
            .arg(soon_to_be)
            .arg(format!("r:{ANOTHER}{long}"))
            .clone(),
        cmd("ZADD")
            .arg(&name)
            .arg(soon_to_be)
            .arg(format!("p1:{ANOTHER}{long}"))
            .arg(1e15)
            .arg("#1")
            .clone(),
    ];
    for make in data {
        server.del(&name).await;
        server.query::<redis::Value>(&make).await.unwrap();
        let before = sent().await;
        for mode in [Plain, Permits(1)] {
            for request in [
                mode.lock(&manager, "k").retry(1).backoff(fast_backoff()),
                mode.lock(&manager, "k").wait(Duration::from_millis(10)),
                mode.of(manager.lock_all(["k", "another"])),
            ] {
                let error = request.acquire().await.unwrap_err();
                assert!(
                    error.to_string().len() < 1_000,
                    "{}",
                    error.to_string().len()
                );
            }
        }
        let sent = sent().await - before;

        assert!(sent < 1_000_000, "{sent} bytes were sent");
    }
}

/// distlock gives every shared lock entry an expiry, so an entry without one was written by another
/// program. A waiter must not keep polling for it to expire.
#[tokio::test]
async fn a_shared_lock_entry_that_never_expires_does_not_cause_busy_polling() {
    let server = Server::start().await;
    let manager = owned(&server, "ours").await;
    for (mode, share) in [(Read, "r"), (Permits(1), "p1")] {
        let guard = mode.lock(&manager, "k").acquire().await.unwrap();
        let share = format!("{share}:{ANOTHER}");
        server
            .query::<()>(cmd("ZADD").arg(redis_key("k")).arg("+inf").arg(&share))
            .await
            .unwrap();
        let monitor = server.monitor().await;
        let outcome = Plain
            .lock(&manager, "k")
            .wait(Duration::from_secs(2))
            .acquire()
            .await;
        assert!(outcome.unwrap_err().is_transient());
        let asked = commands_for(&monitor, "k").await;
        assert!(
            asked.len() < 20,
            "asked {} times in two seconds",
            asked.len()
        );
        guard.release().await.unwrap();
        server.del(&redis_key("k")).await;
    }
}

/// Another program overwrites the lock while our lease is still valid. Our release must leave that
/// program's value in place.
#[tokio::test]
async fn release_does_not_delete_a_value_written_by_another_program() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    for theirs in [
        "theirs",
        "0f8fad5b-d9cb-469f-a165-70867728950e/other/31/",
        "0f8fad5b-d9cb-469f-a165-70867728950e/other/31/+",
    ] {
        let guard = manager.lock("k").acquire().await.unwrap();
        server.set_for(&redis_key("k"), theirs, FOREVER).await;
        let error = guard.release().await.unwrap_err();
        assert!(
            matches!(
                error,
                LockError::Lost {
                    reason: LostReason::Gone,
                    ..
                }
            ),
            "{error:?}"
        );
        let value: String = server.query(cmd("GET").arg(redis_key("k"))).await.unwrap();
        assert_eq!(value, theirs);
        server.del(&redis_key("k")).await;
    }
}

/// Only the first waiter in a process queries the store, so that waiter must pass the error on to
/// the other waiters.
#[tokio::test]
async fn every_waiter_in_the_process_gets_an_error_if_the_lock_key_contains_junk() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    server.set(&redis_key("k"), "no lock").await;
    let calls = [(); 3].map(|()| tokio::spawn(manager.lock("k").wait(LONG).acquire()));
    for call in calls {
        let error = soon("the wait to end", call).await.unwrap().unwrap_err();
        assert!(matches!(error, LockError::ForeignValue { .. }), "{error:?}");
    }
}

#[tokio::test]
async fn another_programs_lock_is_shown_but_cannot_be_revoked() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    server
        .query::<()>(cmd("SET").arg((redis_key("k"), "a-python-script", "EX", 600)))
        .await
        .unwrap();
    let holder = manager.status("k").await.unwrap().holders.remove(0);
    assert_eq!(
        (holder.owner.as_str(), holder.token, holder.since),
        ("a-python-script", None, None)
    );
    assert!(
        manager
            .revoke("k")
            .await
            .unwrap_err()
            .to_string()
            .contains("doesn't use distlock")
    );
    assert_eq!(
        server.get(&redis_key("k")).await.unwrap(),
        "a-python-script"
    );
}
