//! Tests how many statements an uncontended call sends to an SQL server, with and without `wait`.

use std::time::Duration;

use distlock::{LockError, LockManager};
use harness::eventually::eventually;

use crate::calls::FOREVER;
use crate::fixture::connect;

const CALLS: usize = 5;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Plain,
    Idempotent,
    AtMostOnce,
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn a_wait_timeout_costs_no_extra_statements_on_postgres() {
    let options = harness::postgres::Postgres::options().setting("log_statement", "all");
    let server = options.start().await;
    let count = async || server.log().matches("LOG:").count();
    expect(&server.url(), [2, 2, 2], count).await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
#[ignore = "needs a heavy server"]
async fn a_wait_timeout_costs_no_extra_statements_on_mysql() {
    let server = harness::mysql::Mysql::start("--general-log --log-output=TABLE").await;
    let sql = "SELECT count(*) FROM mysql.general_log WHERE user_host LIKE 'app%'";
    let count = async || server.query(sql).await[0][0].parse().unwrap();
    expect(&server.url(), [2, 3, 4], count).await;
}

/// Checks that each `Kind` of call sends its number of statements in `per_call`, whatever its `wait`.
/// `count` returns how many statements the server has received so far.
async fn expect(url: &str, per_call: [usize; 3], count: impl AsyncFn() -> usize) {
    let locks = connect(url).await;
    let kinds = [Kind::Plain, Kind::Idempotent, Kind::AtMostOnce];

    for (kind, expected) in kinds.into_iter().zip(per_call) {
        for wait in [0, 600_000, 5_000, 1_000, 50] {
            let wait = Duration::from_millis(wait);

            // Retry the measurement, because a new connection, a sweep or a timeout occasionally
            // adds statements.
            let what = format!("{expected} statements for {kind:?} with a `wait` of {wait:?}");
            eventually(&what, async || {
                let before = count().await;
                let called = calls(&locks, kind, wait).await;
                called.is_ok() && count().await - before == CALLS * expected
            })
            .await;
        }
    }
}

async fn calls(locks: &LockManager, kind: Kind, wait: Duration) -> Result<(), LockError> {
    for _ in 0..CALLS {
        let request = locks.lock(uuid::Uuid::new_v4().to_string()).wait(wait);
        let work = async { Ok::<_, LockError>(()) };
        match kind {
            Kind::Plain => request.run(work).await?,
            Kind::Idempotent => request.idempotent(FOREVER).name("work").run(work).await?,
            Kind::AtMostOnce => {
                let request = request.idempotent(FOREVER).name("work");
                request.at_most_once().run(work).await?;
            }
        }
    }
    Ok(())
}
