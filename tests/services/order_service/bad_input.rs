//! Tests that invalid input is rejected before it reaches a lock or the database, with a JSON error
//! that has a `kind` field.

use crate::harness::{Kind, Reply, World};

const PROVIDER: &str = "--delay 10ms --failure-rate 0";

#[tokio::test]
async fn invalid_order_ids_are_rejected() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let customer = world.serve("").await;
    let long = "x".repeat(2_000);
    for id in ["%00", "a%00b", "a%0Ab", "%20", "%ff", &long] {
        assert_is(
            &customer.get(&format!("/orders/{id}")).await,
            404,
            "not_found",
            id,
        );
        assert_is(&customer.pay(id).await, 404, "not_found", id);
    }
}

#[tokio::test]
async fn invalid_request_bodies_are_rejected() {
    let world = World::new(Kind::Local, PROVIDER).await;
    let customer = world.serve("").await;
    for body in [
        "",
        "{",
        r#"{"amount": "much"}"#,
        r#"{"amount": 9223372036854775808}"#,
        r#"{"amount": 0}"#,
    ] {
        assert_is(
            &customer
                .send("/orders", Some("application/json"), body.as_bytes())
                .await,
            422,
            "invalid",
            body,
        );
    }
    assert_is(
        &customer.send("/orders", None, br#"{"amount": 1}"#).await,
        415,
        "invalid",
        "no content type",
    );

    let order = customer.order(1_200).await;
    for body in [
        b"\xff".as_slice(),
        b"{\"amount\":1200}\0",
        b"{\"amount\":1200.5}",
    ] {
        let reply = customer
            .send(
                &format!("/orders/{order}/pay"),
                Some("application/json"),
                body,
            )
            .await;
        assert_is(&reply, 422, "invalid", &String::from_utf8_lossy(body));
    }
    assert_is(
        &customer.get("/nowhere").await,
        404,
        "not_found",
        "a path that there isn't",
    );
}

/// A bad flag should be reported at startup rather than during a payment.
#[tokio::test]
async fn invalid_flags_stop_the_service_at_startup() {
    let world = World::new(Kind::Local, PROVIDER).await;
    for (flag, length) in [("--ttl", "10ms"), ("--ttl", "25h"), ("--wait", "48h")] {
        let why = world.refuses(&format!("{flag} {length}")).await;
        let option = format!("`{}`", flag.trim_start_matches('-'));
        assert!(
            why.contains(&option) && why.contains("must be"),
            "{flag} {length}: {why}"
        );
    }
    for flag in ["--provider-timeout", "--reconcile-every"] {
        let why = world.refuses(&format!("{flag} 0s")).await;
        assert!(
            why.contains(flag) && why.contains("greater than zero"),
            "{why}"
        );
    }
}

#[tokio::test]
async fn risky_flags_log_a_warning_at_startup() {
    let world = World::new(Kind::Local, PROVIDER).await;
    for (settle, is_too_early) in [("1999ms", true), ("2s", false)] {
        let log = world
            .serve(&format!("--provider-timeout 1s --settle-after {settle}"))
            .await
            .service
            .log();
        assert_eq!(
            log.contains("`--settle-after` is too short"),
            is_too_early,
            "{log}"
        );
        assert!(
            log.contains("aren't shared with other processes"),
            "locks in memory: {log}"
        );
    }
}

fn assert_is(reply: &Reply, status: u16, kind: &str, what: &str) {
    assert_eq!(
        (reply.status, reply.body["kind"].as_str()),
        (status, Some(kind)),
        "{what:?}: {reply:?}"
    );
}
