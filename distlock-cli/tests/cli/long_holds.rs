//! Tests how `status` reports locks that have been held for a long time or have many waiters.

use std::future::pending;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use distlock::LockEvent;
use distlock::LockEventKind::{Acquired, Cancelled, GaveUp};
use redis::Commands;
use serde_json::json;

use super::operating::{json_of, run, yearly_job};
use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

fn redis(server: &Server) -> redis::Connection {
    let client = redis::Client::open(server.url()).unwrap();
    client.get_connection().unwrap()
}

/// Makes an exclusive lock look as if it was acquired `age` ago.
fn backdate(server: &Server, key: &str, age: Duration) {
    let (mut redis, key) = (redis(server), format!("lock:{{{key}}}"));
    let value: String = redis.get(&key).unwrap();
    let (token, owner) = (&value[..36], value.split_once('/').unwrap().1);

    let since = (SystemTime::now() - age).duration_since(UNIX_EPOCH);
    let value = format!("{token}--{}/{owner}", since.unwrap().as_millis());
    let () = redis.set_ex(key, value, HOUR.as_secs()).unwrap();
}

/// Adds `count` waiters for a key. Each has its own lock manager, to simulate a separate process.
async fn add_waiters(server: &Server, key: &str, count: usize) {
    for _ in 0..count {
        tokio::spawn(connect(server).await.lock(key).wait(HOUR).acquire());
    }
}

/// Runs `status` until its output satisfies `check`. Retrying is necessary because a waiter takes a
/// moment to join the queue, and can briefly lose its place on a slow machine.
async fn status_when(server: &Server, line: &str, check: impl Fn(&str) -> bool) -> Ended {
    let found = async {
        loop {
            let ended = run(server, line).await;
            if check(&ended.stdout) {
                return ended;
            }
            println!("{}{}", ended.stdout, ended.stderr);
        }
    };
    soon("the expected status", found).await
}

/// Returns the keys listed in the table under `title`.
fn keys_under<'a>(screen: &'a str, title: &str) -> Vec<&'a str> {
    let table = screen.lines().skip_while(|line| !line.starts_with(title));
    let rows = table.skip(1).take_while(|line| line.contains("  web-1"));
    rows.filter_map(|row| row.split(' ').next()).collect()
}

#[tokio::test]
async fn status_does_not_treat_a_long_running_leader_as_a_problem() {
    let server = Server::start().await;
    let locks = connect(&server).await;
    for replica in [&locks, &connect(&server).await] {
        tokio::spawn(replica.lock("outbox").lead(|_| pending::<()>()));
    }
    eventually("a leader", async || {
        locks.status("outbox").await.unwrap().is_held()
    })
    .await;
    backdate(&server, "outbox", HOUR);

    // On Redis, an instance that is waiting to become the leader doesn't join the lock's queue.
    let Ended { code, stdout, .. } = run(&server, "status").await;
    assert!(code == Some(0) && !stdout.contains("Note"), "{stdout}");
    assert!(stdout.contains("no job has a problem. To check locks too"));

    // On etcd, an instance that is waiting to become the leader does join the lock's queue. Add a
    // waiter to simulate that.
    add_waiters(&server, "outbox", 1).await;
    let has_note = |screen: &str| screen.contains("Note: 1 lock with waiters");
    let Ended { code, stdout, .. } = status_when(&server, "status", has_note).await;
    assert!(code == Some(0) && stdout.contains(": outbox\n"), "{stdout}");

    let json = json_of(&server, "status").await;
    assert_eq!([&json["ok"], &json["problems"]], [&json!(true), &json!([])]);
    assert_eq!(run(&server, "status --held-over 1m").await.code, Some(1));
}

#[tokio::test]
async fn held_over_flag_counts_all_locks_over_the_limit_but_lists_only_the_oldest() {
    let server = Server::start().await;
    let locks = connect(&server).await;
    let old: Vec<_> = (1..=7).map(|hours| format!("old:{hours}")).collect();
    let _old = locks.lock_all(&old).acquire().await.unwrap();
    let _young = locks.lock("young").acquire().await.unwrap();
    for (hours, key) in (1..).zip(&old) {
        backdate(&server, key, hours * HOUR);
    }

    let Ended { code, stdout, .. } = run(&server, "status --held-over 50m").await;
    assert_eq!(code, Some(1), "{stdout}");
    assert!(stdout.contains("ATTENTION: 7 locks have been held for over 50m"));
    assert!(stdout.contains("Leaders and long jobs"), "{stdout}");
    assert_eq!(
        keys_under(&stdout, "OVER THE LIMIT"),
        ["old:7", "old:6", "old:5", "old:4", "old:3"]
    );

    let problem = |key| json!({ "key": key, "problem": "long hold" });
    let problems: Vec<_> = old.iter().map(problem).collect();
    let json = json_of(&server, "status --held-over 50m").await;
    assert_eq!(json["problems"], json!(problems));
    assert_eq!(json["ok"], false);

    let Ended { code, stdout, .. } = run(&server, "status --held-over 8h").await;
    assert!(code == Some(0) && stdout.contains("over 8h"), "{stdout}");
}

#[tokio::test]
async fn held_over_flag_reports_stuck_locks_but_not_suspended_ones() {
    let server = Server::start().await;
    let locks = connect(&server).await;
    for seat in 0..5 {
        let key = format!("seat:{seat}");
        let guard = locks.lock(&key).acquire().await.unwrap();
        guard.suspend(HOUR).await.unwrap();
        backdate(&server, &key, 2 * HOUR);
    }

    add_waiters(&server, "seat:0", 1).await;
    let has_waiter = |screen: &str| screen.contains("1 with waiters");
    let Ended { code, stdout, .. } =
        status_when(&server, "status --held-over 1m", has_waiter).await;
    assert!(code == Some(0) && !stdout.contains("Note"), "{stdout}");

    for line in ["status", "list", "show seat:1"] {
        let stdout = run(&server, line).await.stdout;
        assert!(stdout.contains(", suspended  "), "{line}: {stdout}");
    }

    let _stuck = locks.lock("stuck").acquire().await.unwrap();
    backdate(&server, "stuck", HOUR);
    let Ended { code, stdout, .. } = run(&server, "status --held-over 1m").await;
    assert_eq!(code, Some(1));
    assert_eq!(keys_under(&stdout, "OVER THE LIMIT"), ["stuck"]);
}

#[tokio::test]
async fn held_over_flag_mentions_locks_whose_age_is_unknown() {
    let server = Server::start().await;
    let value = "0f8fad5b-d9cb-469f-a165-70867728950e/web-1/";
    let () = redis(&server).set_ex("lock:{k}", value, 3_600).unwrap();

    let Ended { code, stdout, .. } = run(&server, "status --held-over 0").await;
    assert_eq!(code, Some(0));
    assert!(stdout.contains("1 lock has no acquisition"), "{stdout}");
}

#[tokio::test]
async fn held_over_flag_requires_a_valid_duration_and_cannot_be_combined_with_a_key() {
    for line in ["status --held-over soon", "status k --held-over 1m"] {
        let Ended { code, stderr, .. } = output(&mut distlock(MEMORY, line)).await;
        assert_eq!(code, Some(2), "{line}");
        assert!(stderr.contains("--held-over"), "{line}: {stderr}");
    }
}

#[tokio::test]
async fn status_shows_the_most_contended_keys_on_one_screen() {
    let server = Server::start().await;
    let locks = yearly_job(&server, "job", Ok(())).await;
    for number in 0..15 {
        yearly_job(&server, &format!("job:{number}"), Ok(())).await;
    }

    // These five locks fill the table of the longest-held locks.
    let old = ["a", "b", "c", "d", "e"];
    let _old = locks.lock_all(old).acquire().await.unwrap();
    for key in old {
        backdate(&server, key, HOUR);
    }

    let hot = ["two", "four", "three"];
    let _hot = locks.lock_all(hot).acquire().await.unwrap();
    for (key, count) in [("a", 1), ("two", 2), ("four", 4), ("three", 3)] {
        add_waiters(&server, key, count).await;
    }

    let is_complete = |screen: &str| {
        keys_under(screen, "MOST WAITERS") == ["four", "three", "two"]
            && screen.contains("4 with waiters")
    };
    let Ended { code, stdout, .. } = status_when(&server, "status", is_complete).await;
    assert!(code == Some(0) && stdout.lines().count() <= 30, "{stdout}");
}

/// Follows the troubleshooting guide's steps for diagnosing long waits, and uses the example event
/// listener from the monitoring guide.
#[tokio::test]
async fn long_waits_can_be_diagnosed_with_status_and_an_event_listener() {
    let server = Server::start().await;
    let (report, mut reports) = tokio::sync::mpsc::unbounded_channel();
    let report_long_wait = move |event: &LockEvent| {
        let (Acquired { waited, .. } | GaveUp { waited, .. } | Cancelled { waited, .. }) =
            event.kind
        else {
            return;
        };
        if waited > Duration::from_secs(1) {
            let _ = report.send(event.key.clone());
        }
    };
    let builder = LockManager::builder().url(server.url()).owner("web-2");
    let builder = builder.connect_timeout(SOON).command_timeout(SOON);
    let locks = builder.listener(report_long_wait).build().await.unwrap();

    let held = connect(&server).await.lock("hot").acquire().await.unwrap();
    for _ in 0..3 {
        let call = locks.lock("hot").wait(HOUR).acquire();
        tokio::spawn(async { drop(call.await) });
    }
    let is_listed = |screen: &str| keys_under(screen, "MOST WAITERS") == ["hot"];
    let screen = status_when(&server, "status", is_listed).await.stdout;
    assert!(screen.contains("  web-2\n"), "{screen}");

    // Sleep, so that the calls wait long enough for the listener to report them.
    tokio::time::sleep(Duration::from_secs(1)).await;
    drop(held);
    for _ in 0..3 {
        assert_eq!(soon("a report", reports.recv()).await.unwrap(), "hot");
    }
}

#[tokio::test]
async fn older_suspended_locks_do_not_hide_a_holder() {
    let server = Server::start().await;
    let locks = connect(&server).await;
    for seat in 0..6 {
        let guard = locks.lock(format!("seat:{seat}")).acquire().await.unwrap();
        guard.suspend(HOUR).await.unwrap();
    }
    let _stuck = locks.lock("stuck").acquire().await.unwrap();

    let stdout = run(&server, "status").await.stdout;
    assert_eq!(keys_under(&stdout, "LONGEST HOLDS")[0], "stuck", "{stdout}");
}
