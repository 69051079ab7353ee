//! An HTTP client for an instance of the service.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{Process, SOON, eventually};

/// A customer who sends requests to one instance of the service. Dropping the customer kills the
/// instance.
pub(crate) struct Customer {
    pub(crate) service: Process,
    http: reqwest::Client,
}

/// A response from the service.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    /// The `Retry-After` header, in seconds.
    pub(crate) retry_after: Option<u64>,
    pub(crate) body: Value,
}

impl Customer {
    pub(crate) fn of(service: Process) -> Customer {
        Customer {
            service,
            http: reqwest::Client::new(),
        }
    }

    pub(crate) async fn order(&self, amount: i64) -> String {
        let made = self.post("/orders", &json!({ "amount": amount })).await;
        assert_eq!(made.status, 201, "{made:?}");
        made.body["id"].as_str().unwrap().to_owned()
    }

    /// Sends one request to pay 1,200 cents for the order.
    pub(crate) async fn pay(&self, order: &str) -> Reply {
        self.try_to_pay(order).await.unwrap()
    }

    /// Like `pay`, but returns `Err` if the instance is down or dies during the request.
    pub(crate) async fn try_to_pay(&self, order: &str) -> reqwest::Result<Reply> {
        let request = self
            .http
            .post(format!("{}/orders/{order}/pay", self.service.url));
        reply(request.json(&json!({ "amount": 1_200 })).send().await?).await
    }

    /// Retries the payment until the response is final, as a customer's app would.
    pub(crate) async fn pay_at_last(&self, order: &str) -> Reply {
        let begin = Instant::now();
        loop {
            let reply = self.pay(order).await;
            if reply.retry_after.is_none() && !matches!(reply.status, 502..=504) {
                return reply;
            }
            assert!(
                begin.elapsed() < SOON,
                "no final answer after {SOON:?}, but {reply:?}"
            );
            // Retry before the `Retry-After` delay has passed. A real app might do the same, so an
            // early retry must be harmless.
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }

    /// Retries the payment until it fails with an error of this `kind`. Other errors are ignored,
    /// because Redis may time out on a busy machine. A request that fails in that way does no work,
    /// so it is safe to retry.
    pub(crate) async fn pay_until(&self, order: &str, kind: &str) -> Reply {
        eventually(&format!("a payment ends as `{kind}`"), async || {
            let reply = self.pay(order).await;
            assert_ne!(reply.status, 200, "instead of `{kind}`: {reply:?}");
            (reply.body["kind"] == kind).then_some(reply)
        })
        .await
    }

    pub(crate) async fn get(&self, path: &str) -> Reply {
        reply(
            self.http
                .get(format!("{}{path}", self.service.url))
                .send()
                .await
                .unwrap(),
        )
        .await
        .unwrap()
    }

    pub(crate) async fn post(&self, path: &str, body: &Value) -> Reply {
        let request = self
            .http
            .post(format!("{}{path}", self.service.url))
            .json(body);
        reply(request.send().await.unwrap()).await.unwrap()
    }

    /// Posts a raw body, which may not be valid JSON.
    pub(crate) async fn send(&self, path: &str, content_type: Option<&str>, body: &[u8]) -> Reply {
        let request = self
            .http
            .post(format!("{}{path}", self.service.url))
            .body(body.to_vec());
        let request = match content_type {
            Some(content_type) => request.header("Content-Type", content_type),
            None => request,
        };
        reply(request.send().await.unwrap()).await.unwrap()
    }

    pub(crate) async fn text(&self, path: &str) -> String {
        self.http
            .get(format!("{}{path}", self.service.url))
            .send()
            .await
            .unwrap()
            .text()
            .await
            .unwrap()
    }
}

async fn reply(response: reqwest::Response) -> reqwest::Result<Reply> {
    let status = response.status().as_u16();
    let retry_after = response
        .headers()
        .get("retry-after")
        .map(|after| after.to_str().unwrap().parse().unwrap());
    let body = response.text().await?;
    let body = serde_json::from_str(&body).unwrap_or(Value::String(body));
    Ok(Reply {
        status,
        retry_after,
        body,
    })
}
