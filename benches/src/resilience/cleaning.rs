//! A million expired rows under a statement timeout.

use std::time::{Duration, Instant};

use distlock::LockError;
use tokio::time::sleep;

use super::Scenario;
use super::service::{connect, postgres, seconds};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "cleaning",
    title: "Expired rows",
    about: "A lock manager with `statement_timeout = 1s` starts on a million expired results and a million unused lock rows. While it deletes \
            them, calls without `wait` or `idempotent` lock some of these keys.",
    columns: &["seconds", "rows left", "calls", "failed", "slowest, ms"],
    cases: &["PostgreSQL"],
    run: |_| Box::pin(run()),
};

async fn run() -> String {
    let server = postgres().await;
    server.run(&distlock::postgres::migration("public")).await;
    server
        .run("INSERT INTO distlock_locks (key) SELECT 'order:' || generate_series(1, 1000000)")
        .await;
    server
        .run("INSERT INTO distlock_results SELECT key, '{}', now() - random() * interval '1 day' FROM distlock_locks")
        .await;
    server.run("CHECKPOINT").await;
    let (begin, locks) = (
        Instant::now(),
        connect(server.url() + "?options[statement_timeout]=1s").await,
    );
    let (mut calls, mut failed, mut slowest, mut left) = (0, 0, Duration::ZERO, String::new());
    while left != "0" && begin.elapsed() < seconds(240) {
        for _ in 0..100 {
            let (sent, request) = (
                Instant::now(),
                locks.lock(format!("order:{}", fastrand::u32(1..1_000_000))),
            );
            failed += usize::from(request.run(async { Ok::<_, LockError>(()) }).await.is_err());
            (calls, slowest) = (calls + 1, slowest.max(sent.elapsed()));
            sleep(Duration::from_millis(20)).await;
        }
        let count = "SELECT (SELECT count(*) FROM distlock_results) + (SELECT count(*) FROM distlock_locks WHERE fence = 0)";
        left = server.query(count).await.remove(0).remove(0).unwrap();
    }
    format!(
        "{} | {left} | {calls} | {failed} | {}",
        begin.elapsed().as_secs(),
        slowest.as_millis()
    )
}
