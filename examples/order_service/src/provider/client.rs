//! The service's HTTP client for the payment provider.

use std::time::Duration;

use reqwest::Response;
use reqwest::redirect::Policy;
use serde::Deserialize;
use serde_json::json;

use super::Charge;

/// A client for the payment provider.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    url: String,
}

/// The outcome of a charge request.
#[derive(Debug)]
pub enum Charged {
    /// The charge succeeded. Contains the charge ID.
    Yes(String),
    /// The charge wasn't made and never will be: the provider said so, or the connection failed.
    No(String),
    /// There was no clear answer. The charge may have been made, or may still be made.
    Unknown(String),
}

/// The request for the provider's list of charges failed.
#[derive(Debug, thiserror::Error)]
#[error("failed to fetch the list of charges from the payment provider")]
pub struct Unreachable(#[from] reqwest::Error);

#[derive(Deserialize)]
struct Answer {
    charge: String,
}

#[derive(Deserialize)]
struct Refusal {
    charged: bool,
}

impl Client {
    /// Creates a client whose requests time out after `timeout`.
    ///
    /// # Errors
    ///
    /// Fails if the HTTP client can't be initialized.
    pub fn new(url: &str, timeout: Duration) -> reqwest::Result<Client> {
        // A retry, a redirect or a proxy could send a charge twice, or to another server. This
        // build uses only HTTP/1, on which reqwest doesn't retry, but a Cargo feature could change
        // that.
        let http = reqwest::Client::builder()
            .retry(reqwest::retry::never())
            .redirect(Policy::none())
            .no_proxy();
        let http = http.timeout(timeout).build()?;

        Ok(Client {
            http,
            url: url.trim_end_matches('/').to_owned(),
        })
    }

    /// Requests a charge, without retries.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the outcome is unknown, as after a timeout.
    pub async fn charge(&self, order: &str, amount: i64) -> Charged {
        let request = self
            .http
            .post(format!("{}/charge", self.url))
            .json(&json!({ "order": order, "amount": amount }));

        match request.send().await {
            Ok(response) if response.status().is_success() => match response.json::<Answer>().await
            {
                Ok(answer) => Charged::Yes(answer.charge),
                Err(why) => Charged::Unknown(why.to_string()),
            },
            Ok(response) => refused(response).await,
            // The connection failed, so the request was never sent.
            Err(why) if why.is_connect() => Charged::No(why.to_string()),
            Err(why) => Charged::Unknown(why.to_string()),
        }
    }

    /// Returns an order's charges, oldest first.
    ///
    /// # Errors
    ///
    /// Returns [`Unreachable`] if the request fails.
    pub async fn charges_for(&self, order: &str) -> Result<Vec<Charge>, Unreachable> {
        let request = self
            .http
            .get(format!("{}/charges", self.url))
            .query(&[("order", order)]);
        Ok(request.send().await?.error_for_status()?.json().await?)
    }

    /// Returns all charges, oldest first.
    ///
    /// # Errors
    ///
    /// Returns [`Unreachable`] if the request fails.
    pub async fn charges(&self) -> Result<Vec<Charge>, Unreachable> {
        let request = self.http.get(format!("{}/charges", self.url));
        Ok(request.send().await?.error_for_status()?.json().await?)
    }
}

/// Interprets an error response. Only the provider's `{"charged": false}` proves that there is no
/// charge. The status alone doesn't, because a gateway may return 502 or 504 during the charge.
async fn refused(response: Response) -> Charged {
    let status = response.status();
    match response.json::<Refusal>().await {
        Ok(Refusal { charged: false }) if status.is_client_error() || status.is_server_error() => {
            Charged::No(status.to_string())
        }
        _ => Charged::Unknown(format!(
            "received {status}, which doesn't say whether the card was charged"
        )),
    }
}
