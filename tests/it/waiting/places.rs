//! What stands in a line besides living waiters.

use redis::cmd;

use super::LONG;
use crate::calls::{connect, redis_key};
use harness::eventually::{eventually, soon};
use harness::server::Server;

async fn put_in_line(server: &Server, score: &str, place: &str) {
    server.query::<()>(cmd("ZADD").arg(format!("{}:line", redis_key("k"))).arg(score).arg(place)).await.unwrap();
}

/// In microseconds, what the longest command took of those that took 10 ms.
async fn longest(server: &Server) -> i64 {
    type Entry = (i64, i64, i64, Vec<String>, String, String);
    let slow: Vec<Entry> = server.query(cmd("SLOWLOG").arg("GET").arg(-1)).await.unwrap();
    slow.iter().map(|entry| entry.2).max().unwrap_or_default()
}

#[tokio::test]
async fn a_hundred_thousand_dead_places_stop_neither_the_server_nor_who_waits() {
    let fill = "for i = ARGV[2] + 1, ARGV[2] + 1000 do redis.call('ZADD', KEYS[1], ARGV[1] == '1' and i or 7, 'q' .. \
                string.format('%032d', i) .. ':dead') end redis.call('PEXPIRE', KEYS[1], 600000)";
    for own_scores in [1, 0] {
        let server = Server::start().await;
        let (holder, waiter) = (connect(&server.url()).await, connect(&server.url()).await);
        let line = format!("{}:line", redis_key("k"));
        for done in (0..100_000).step_by(1_000) {
            server.query::<()>(cmd("EVAL").arg(fill).arg(1).arg(&line).arg(own_scores).arg(done)).await.unwrap();
        }
        server.query::<()>(cmd("SLOWLOG").arg("RESET")).await.unwrap();
        let guard = holder.lock("k").acquire().await.unwrap();
        let waiting = tokio::spawn(waiter.lock("k").wait(LONG).acquire());
        let last = cmd("ZRANGE").arg(&line).arg(-1).arg(-1).clone();
        let stands = || async { !server.query::<Vec<String>>(&last).await.unwrap()[0].ends_with(":dead") };
        eventually("the waiter to stand in line", stands).await;
        guard.release().await.unwrap();
        soon("the waiter", waiting).await.unwrap().unwrap().release().await.unwrap();
        // Of which most is waiting for a core, when the machine is busy.
        let longest = longest(&server).await;
        assert!(longest < 1_000_000, "one command took {longest} us, and nobody was served meanwhile");
    }
}

#[tokio::test]
async fn places_that_are_no_places_keep_nobody_waiting() {
    let server = Server::start().await;
    let (holder, waiter) = (connect(&server.url()).await, connect(&server.url()).await);
    for places in [&["q", "s"][..], &["v"], &["qx", "sx"], &["", ":"]] {
        let guard = holder.lock("k").acquire().await.unwrap();
        let (seconds, _): (i64, i64) = server.query(&cmd("TIME")).await.unwrap();
        for place in places {
            // As if it were alive.
            let score = if place.starts_with('s') { -1_000 * seconds - 900 } else { 5 };
            put_in_line(&server, &score.to_string(), place).await;
        }
        let waiting = tokio::spawn(waiter.lock("k").wait(LONG).acquire());
        eventually("the waiter to ask", || async {
            server.query::<u64>(cmd("ZCARD").arg(format!("{}:line", redis_key("k")))).await.unwrap() >= 3
        })
        .await;
        guard.release().await.unwrap();
        soon("the waiter", waiting).await.unwrap().unwrap().release().await.unwrap();
        server.del(&format!("{}:line", redis_key("k"))).await;
    }
}
