//! Implements the payment provider's client, which the manual leaves for the reader to write.

use std::cell::RefCell;
use std::io;
use std::time::Duration;

use reqwest::{Client, Method, RequestBuilder};
use serde_json::Value;

use crate::provider::PayError;

/// The longest idempotency key that the strictest real provider accepts. The fakes accept longer
/// keys, so this client enforces the limit itself.
const MAX_KEY_LENGTH: usize = 38;

thread_local! {
    static ADDRESS: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Sends this thread's requests to `address`.
pub(super) fn connect(address: &str) {
    ADDRESS.set(address.to_owned());
}

/// Creates a charge or a refund, and returns its ID on success.
pub(super) async fn create(
    path: &str,
    form: String,
    key: Option<&str>,
) -> Result<String, PayError> {
    let mut request = request(Method::POST, path).body(form);
    if let Some(key) = key {
        assert!(key.len() <= MAX_KEY_LENGTH, "{key} is too long");
        request = request.header("Idempotency-Key", key);
    }

    let answer = send(request).await?;
    let error = &answer["error"];
    if answer["status"] == "succeeded" {
        Ok(text(&answer["id"]))
    } else if error["type"] == "card_error" || error["code"] == "missing" {
        Err(PayError::Declined)
    } else {
        Err(io::Error::other(answer.to_string()).into())
    }
}

pub(super) fn charge_form(reference: &str, cents: i64, card: &str) -> String {
    let form = format!("amount={cents}&currency=usd&source={card}&description={reference}");

    // A saved card needs a customer ID, unlike a one-time token.
    if card.starts_with("card_") {
        return format!("{form}&customer=cus_1");
    }
    form
}

/// Lists the charges or refunds that have succeeded.
pub(super) async fn paid(path: &str) -> io::Result<Vec<Value>> {
    let list = send(request(Method::GET, &format!("{path}?limit=100"))).await?;
    assert_eq!(list["has_more"], false, "{list}");

    let mut items = list["data"].as_array().unwrap().clone();
    items.retain(|item| item["status"] == "succeeded");
    Ok(items)
}

pub(super) async fn post(path: &str, form: &str) -> Value {
    send(request(Method::POST, path).body(form.to_owned()))
        .await
        .unwrap()
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn request(method: Method, path: &str) -> RequestBuilder {
    let url = ADDRESS.with_borrow(|address| format!("http://{address}/v1/{path}"));
    let client = Client::builder().no_proxy().build().unwrap();
    client
        .request(method, url)
        .bearer_auth("sk_test_distlock")
        .header("Content-Type", "application/x-www-form-urlencoded")
        .timeout(Duration::from_secs(30))
}

async fn send(request: RequestBuilder) -> io::Result<Value> {
    let response = request.send().await.map_err(io::Error::other)?;
    let body = response.bytes().await.map_err(io::Error::other)?;
    Ok(serde_json::from_slice(&body)?)
}
