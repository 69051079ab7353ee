//! Runs the compatibility tests on PostgreSQL, after loading the old version's rows along with the
//! tables and functions of schema 1.

use std::sync::OnceLock;

use distlock::store::{Lock, Renewed};
use harness::postgres::Database;

use super::records::assert_refused;
use super::shop::{self, Receipt, Runs};
use super::{DAY, Fixture, HOUR, time_shift};
use crate::stores::postgres::client;

const SCHEMA: &str = include_str!("../../fixtures/format-1/postgres-schema.sql");
const ROWS: &str = include_str!("../../fixtures/format-1/postgres-rows.sql");

macro_rules! postgres_tests {
    ($load:expr) => {
        store_tests!($load);
        store_tests!($load;
            postgres::a_result_saved_in_a_transaction_by_the_old_version_is_replayed,
            postgres::transaction_saves_a_new_record,
            postgres::new_lock_is_renewed,
        );
    };
}

mod unmigrated {
    postgres_tests!(super::load());
}

mod migrated {
    postgres_tests!(super::load_and_migrate());
}

#[tokio::test]
async fn a_holder_running_an_earlier_version_cannot_renew_a_revoked_lock() {
    let (Fixture { locks, .. }, database) = load().await;
    for key in ["held:exclusive", "held:readers", "held:permits"] {
        let token = locks.status(key).await.unwrap().holders[0]
            .token
            .clone()
            .unwrap();
        let renew =
            format!("SELECT distlock_renew('{{{key}}}', '{{{token}}}', '{{600000}}', true)");
        assert_eq!(database.query(&renew).await.len(), 1);
        locks.revoke(key).await.unwrap();
        assert_eq!(database.query(&renew).await.len(), 0, "{key}");
    }
}

async fn a_result_saved_in_a_transaction_by_the_old_version_is_replayed(
    Fixture { url, .. }: &Fixture,
) {
    let runs = Runs::default();
    assert_eq!(
        shop::bill(1, 1200, url, &runs).await.unwrap(),
        Receipt {
            order: 1,
            cents: 1200
        }
    );
    assert_refused(shop::bill(1, 1201, url, &runs).await);
    assert_eq!(runs.count(), 0, "the function ran again");
}

async fn transaction_saves_a_new_record(Fixture { url, .. }: &Fixture) {
    let runs = Runs::default();
    for _ in 0..2 {
        assert_eq!(
            shop::bill(2, 700, url, &runs).await.unwrap(),
            Receipt {
                order: 2,
                cents: 700
            }
        );
    }
    assert_eq!(runs.count(), 1);
}

async fn new_lock_is_renewed(Fixture { locks, .. }: &Fixture) {
    let store = locks.store();
    let mut lock = Lock::new("free", "token", DAY);
    lock.timeout = HOUR;
    store.acquire(&[lock]).await.unwrap();
    let renewed = OnceLock::new();
    store
        .renew(&[lock], &|_, answer| renewed.set(answer).unwrap())
        .await;
    assert!(
        matches!(renewed.get(), Some(Ok(Renewed::Extended))),
        "{renewed:?}"
    );
}

async fn load_and_migrate() -> (Fixture, Database) {
    let (fixture, database) = load().await;
    fixture.locks.migrate().await.unwrap();
    (fixture, database)
}

async fn load() -> (Fixture, Database) {
    let database = Database::create().await;
    let client = client(&database.url()).await;
    let shift = time_shift();
    let expires = format!("expires = expires + {shift} * interval '1 ms'");
    let rebase = format!(
        "UPDATE public.distlock_locks SET {expires}, fence = fence + {shift} * 1000::bigint;
         UPDATE public.distlock_callers SET {expires};
         UPDATE public.distlock_results SET {expires};"
    );
    client
        .batch_execute(&[SCHEMA, ROWS, &rebase].concat())
        .await
        .unwrap();
    let row = client
        .query_one(
            "SELECT fence FROM public.distlock_locks WHERE key = 'fenced'",
            &[],
        )
        .await
        .unwrap();
    let last_fence = row.get::<_, i64>(0).try_into().unwrap();
    (Fixture::connect(database.url(), last_fence).await, database)
}
