//! Tests that a handler's sqlx writes and its saved result are committed atomically. This covers a
//! handler inside `IdempotencyLayer`, and a function that uses its caller's transaction.

use std::future::pending;

use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{Request, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Router};
use distlock::http::SavedResponse;
use distlock::postgres::{sqlx_hold, sqlx_save};
use distlock::{Lease, LockError, LockManager, distributed_lock};
use harness::postgres::Database;
use harness::process::emit;
use rstest::rstest;
use sqlx::{PgPool, Postgres, Transaction};
use tower::ServiceExt;
use tracing::Level;

use super::Process;
use super::service::{layer, listen};
use crate::events;
use crate::fixture::{LONG, builder, connect};

const STEPS: [&str; 6] = [
    "begun",
    "held",
    "written",
    "saved",
    "committed",
    "rolled-back",
];

/// A payment request, whose body names one of the `STEPS`. If the `Hangs` header is set, the
/// handler hangs when it reaches that step.
#[derive(Clone)]
struct Payment {
    step: String,
    hangs: bool,
}

impl Payment {
    async fn reached(&self, step: &str) {
        if self.hangs && self.step == step {
            emit("hangs", step);
            pending::<()>().await;
        }
    }

    async fn write(
        &self,
        transaction: &mut Transaction<'_, Postgres>,
        lease: &Lease,
    ) -> Result<String, LockError> {
        self.reached("begun").await;
        sqlx_hold!(transaction, lease).await?;
        self.reached("held").await;
        let receipt = uuid::Uuid::new_v4().to_string();
        sqlx::query("INSERT INTO receipts VALUES ($1)")
            .bind(&receipt)
            .execute(&mut **transaction)
            .await
            .unwrap();
        self.reached("written").await;
        Ok(receipt)
    }

    async fn end(&self, transaction: Transaction<'_, Postgres>) {
        self.reached("saved").await;
        if self.hangs && self.step == "rolled-back" {
            return transaction.rollback().await.unwrap();
        }
        transaction.commit().await.unwrap();
        self.reached("committed").await;
    }
}

fn payment(head: &Parts, step: String) -> Payment {
    Payment {
        step,
        hangs: head.headers.contains_key("hangs"),
    }
}

async fn in_layer(
    State(pool): State<PgPool>,
    Extension(lease): Extension<Lease>,
    head: Parts,
    step: String,
) -> Response {
    let (payment, mut transaction) = (payment(&head, step), pool.begin().await.unwrap());
    let receipt = payment.write(&mut transaction, &lease).await.unwrap();
    let mut response = (StatusCode::CREATED, [("set-cookie", "a=b")], receipt).into_response();
    sqlx_save!(
        &mut transaction,
        &lease,
        &SavedResponse::of(&mut response).await
    )
    .await
    .unwrap();
    payment.end(transaction).await;
    response
}

async fn as_caller(State(pool): State<PgPool>, head: Parts, step: String) -> (StatusCode, String) {
    #[distributed_lock(key = "order:<payment.step>", wait = LONG, idempotent = "24h", skip(transaction, payment), lease = lease)]
    async fn pay(
        transaction: &mut Transaction<'_, Postgres>,
        payment: &Payment,
    ) -> Result<String, LockError> {
        let receipt = payment.write(transaction, &lease).await?;
        sqlx_save!(transaction, &lease, &receipt).await?;
        Ok(receipt)
    }
    let (payment, mut transaction) = (payment(&head, step), pool.begin().await.unwrap());
    let receipt = pay(&mut transaction, &payment).await.unwrap();
    payment.end(transaction).await;
    (StatusCode::CREATED, receipt)
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn serve(arguments: &[&str]) {
    let locks = connect(arguments[0]).await;
    locks.install().unwrap();
    let app = Router::new()
        .route("/layer", post(in_layer))
        .route_layer(layer(&locks).wait(LONG));
    listen(
        app.route("/caller", post(as_caller))
            .with_state(PgPool::connect(arguments[0]).await.unwrap()),
    )
    .await;
}

#[rstest]
#[tokio::test]
async fn work_and_result_commit_atomically(#[values("POST /layer", "POST /caller")] line: &str) {
    let database = Database::create().await;
    database.run("CREATE TABLE receipts (receipt text)").await;
    let survivor = Process::start("http: serve with sqlx", &database.url()).await;
    let count = async |table: &str| database.query(&format!("SELECT FROM {table}")).await.len();
    for (done, step) in STEPS.into_iter().enumerate() {
        let victim = Process::start("http: serve with sqlx", &database.url()).await;
        let headers = [
            &*format!("Idempotency-Key: {step}"),
            "Customer: 1",
            "Hangs: yes",
        ];
        let kill = async {
            if step != "rolled-back" {
                victim.child.event("hangs").await;
                victim.child.kill();
            }
        };
        tokio::join!(victim.send_with(line, &headers, step), kill);
        let expected = done + usize::from(step == "committed");
        assert_eq!(
            (count("receipts").await, count("distlock_results").await),
            (expected, expected),
            "{step}"
        );

        database
            .run("UPDATE distlock_locks SET expires = now() WHERE expires > now()")
            .await;
        let (retry, again) = (
            survivor.send(line, step, step).await,
            survivor.send(line, step, step).await,
        );
        assert!(
            retry.status == 201 && retry.saved() == again.saved() && !again.has("set-cookie"),
            "{retry:?}, {again:?}"
        );
        assert_eq!(
            count(&format!("receipts WHERE receipt = '{}'", retry.body)).await,
            1,
            "{step}"
        );
        assert_eq!(
            (count("receipts").await, count("distlock_results").await),
            (done + 1, done + 1),
            "{step}"
        );
    }
}

#[tokio::test]
async fn the_sqlx_macros_distinguish_a_lost_lock_from_other_errors() {
    let database = Database::create().await;
    let locks = builder(database.url())
        .schema("Bil\"ling")
        .build()
        .await
        .unwrap();
    locks.migrate().await.unwrap();
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let hold = async |lease: &Lease| sqlx_hold!(&mut pool.begin().await.unwrap(), lease).await;

    let guard = locks.lock("order:42").acquire().await.unwrap();
    hold(guard.lease()).await.unwrap();
    database
        .run(r#"DELETE FROM "Bil""ling".distlock_locks"#)
        .await;
    assert!(hold(guard.lease()).await.unwrap_err().is_lost() && !guard.lease().is_held());

    let in_memory = LockManager::in_memory()
        .lock("order:42")
        .acquire()
        .await
        .unwrap();
    assert!(
        hold(in_memory.lease())
            .await
            .unwrap_err()
            .to_string()
            .contains("only hold locks that are stored in PostgreSQL")
    );

    // Use a key that looks like the error message for a lost lock. The error below quotes this key,
    // which must not cause it to be classified as a lost lock.
    let twice = locks
        .lock("the lock `x` is not held any more")
        .idempotent(LONG)
        .name("work")
        .run(async {
            let (lease, mut transaction) = (Lease::current().unwrap(), pool.begin().await.unwrap());
            sqlx_save!(&mut transaction, &lease, &1).await?;
            sqlx_save!(&mut transaction, &lease, &2).await.map(|()| 2)
        });
    let error = twice.await.unwrap_err();
    assert!(
        error.to_string().contains("already has a result")
            && !error.is_transient()
            && !error.is_lost(),
        "{error}"
    );
}

#[tokio::test]
async fn a_retry_returns_500_if_the_handler_saved_a_result_of_the_wrong_type() {
    async fn pay(State(pool): State<PgPool>, Extension(lease): Extension<Lease>) {
        let mut transaction = pool.begin().await.unwrap();
        sqlx_save!(&mut transaction, &lease, &"receipt")
            .await
            .unwrap();
        transaction.commit().await.unwrap();
    }
    events::capture_logs();
    let database = Database::create().await;
    let app = Router::new()
        .route("/", post(pay))
        .route_layer(layer(&connect(&database.url()).await));
    let app = app.with_state(PgPool::connect(&database.url()).await.unwrap());
    for expected in [200, 500] {
        let request = Request::post("/")
            .header("idempotency-key", "k")
            .header("customer", "1");
        assert_eq!(
            app.clone()
                .oneshot(request.body(Body::empty()).unwrap())
                .await
                .unwrap()
                .status(),
            expected
        );
    }
    assert_eq!(
        events::logs_containing(Level::ERROR, "expected a `SavedResponse`").len(),
        1
    );
}
