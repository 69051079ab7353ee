//! Tests that a webhook or a top-up credits the account exactly once.

use axum::http::{Request, request::Parts};
use axum::routing::{MethodRouter, post};
use distlock::http::IdempotencyLayer;
use tower::ServiceExt;

use crate::begin;
use crate::provider::{Customer, TABLES};
use crate::replica::{count, locks, pool, run, with_tables};
use crate::scenario::{Call, Scenario};

sample!("handle-the-idempotency-key-header-2");

const ACCOUNT: &str = "INSERT INTO accounts VALUES (1, 100)";
const DEPOSIT: &str = "UPDATE accounts SET balance = balance + 100";

scenarios! {
    webhook: delivered(event::HANDLE), on redis and postgres, broken by [];
    top_ups: requested(call!(send(post(top_up)))), on redis and postgres, broken by [];

    flawed_webhook: delivered(call!(deposit_without_id())), on redis,
        broken by [Pause, Crash, LostWrites, TwoStores];
    flawed_top_ups: requested(call!(send(post(top_up_without_id)))), on redis,
        broken by [Pause, Crash, LostWrites, TwoStores];
}

#[tokio::test]
async fn flawed_handler_fails_because_the_lock_key_is_too_long_for_the_payment_provider() {
    let handler = async |lease: Extension<Lease>| {
        let error = provider::charge(1, 100, lease.key()).await.unwrap_err();
        assert!(error.to_string().contains("key_length"), "{error}");
        StatusCode::CREATED
    };
    with_tables(&[TABLES], async { send(post(handler)).await.unwrap() }).await;
}

#[tokio::test]
async fn a_retry_with_a_higher_amount_credits_only_what_was_charged() {
    let tables = [TABLES, tables!("handle-the-idempotency-key-header")];
    with_tables(&tables, async {
        // The account is missing, so the first request charges the card and then fails.
        send_amount(post(top_up), 500).await.unwrap_err();
        run("INSERT INTO accounts VALUES (1, 0)").await.unwrap();

        // This provider doesn't compare the parameters of a retry.
        run("UPDATE keys SET parameters = NULL").await.unwrap();
        send_amount(post(top_up), 5_000).await.unwrap();
        assert_eq!(count("charges WHERE cents = 500").await, 1);
        assert_eq!(count("accounts WHERE balance = 500").await, 1);
    })
    .await;
}

const fn delivered(deposit: Call) -> Scenario {
    Scenario {
        setup: &[tables!("deduplicate-webhooks-and-queue-messages"), ACCOUNT],
        holder: deposit,
        rival: deposit,
        retry: Some(deposit),
        state: "SELECT balance FROM accounts",
        expected: "200",
        finishes_on_drop: true,
        rival_stops_after: None,
    }
}

const fn requested(top_up: Call) -> Scenario {
    Scenario {
        setup: &[
            TABLES,
            tables!("handle-the-idempotency-key-header"),
            ACCOUNT,
        ],
        state: "SELECT balance, (SELECT count(*) FROM charges) FROM accounts",
        expected: "200 1",
        ..delivered(top_up)
    }
}

pub(crate) async fn send(handler: MethodRouter<PgPool>) -> anyhow::Result<()> {
    send_amount(handler, 100).await
}

async fn send_amount(handler: MethodRouter<PgPool>, cents: u32) -> anyhow::Result<()> {
    let layer = IdempotencyLayer::new(locks(), "api", |_: &Parts| Some("1".to_owned()));
    let app = axum::Router::new()
        .route("/", handler)
        .route_layer(layer.at_most_once(false).required(true));

    let request = Request::post("/")
        .extension(Customer { id: 1 })
        .header("Idempotency-Key", "8e03978e")
        .header("Content-Type", "application/json")
        .body(cents.to_string())?;
    let status = app.with_state(pool()).oneshot(request).await?.status();
    anyhow::ensure!(status == StatusCode::CREATED, "{status}");
    Ok(())
}

#[allow(dead_code, reason = "a webhook isn't redelivered by a queue")]
mod event {
    use super::{Call, begin, pool};

    sample!("deduplicate-webhooks-and-queue-messages-2");
    sample!("deduplicate-webhooks-and-queue-messages-1");

    pub(super) const HANDLE: Call = call!(handle_deposit(pool(), "evt_17".to_owned(), 1, 100));
}

mod provider {
    use crate::provider::Charge;

    pub(super) async fn charge(
        customer: u64,
        cents: u32,
        key: &str,
    ) -> anyhow::Result<Option<Charge>> {
        let id =
            crate::provider::charge(&customer.to_string(), cents.into(), "good", Some(key)).await?;
        let cents = id.split(' ').nth(1).unwrap().parse()?;
        Ok(Some(Charge { id, cents }))
    }
}

#[distlock::distributed_lock(key = "event:17", idempotent = "7days", wait = "1m", on_drop = finish)]
async fn deposit_without_id() -> anyhow::Result<()> {
    run(DEPOSIT).await
}

async fn top_up_without_id() -> StatusCode {
    provider::charge(1, 100, "8e03978e").await.unwrap();
    run(DEPOSIT).await.unwrap();
    StatusCode::CREATED
}
