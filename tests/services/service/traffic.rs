//! Sends a steady stream of payments, invoices, webhooks and health checks. These requests are
//! never retried.

use std::collections::BTreeMap;
use std::time::Duration;

use harness::eventually::SOON;
use reqwest::{Client, RequestBuilder};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

use crate::deployment::Deployment;

/// The first order number that this traffic uses. Tests use lower numbers for their own orders.
pub(crate) const FIRST_ORDER: u64 = 1_000;

/// The number of responses for each kind of request and each status.
pub(crate) type Counts = BTreeMap<(Kind, u16), usize>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Payment,
    PaymentWithKey,
    Invoice,
    Webhook,
    Health,
}

pub(crate) struct Traffic {
    running: oneshot::Sender<()>,
    requests: JoinHandle<Vec<(Kind, u16)>>,
}

impl Traffic {
    pub(crate) fn start(deployment: &Deployment) -> Traffic {
        let (running, stopped) = oneshot::channel();
        let requests = tokio::spawn(send_until(deployment.balancer.url.clone(), stopped));
        Traffic { running, requests }
    }

    /// Stops sending, and waits for the outstanding responses.
    pub(crate) async fn stop(self) -> Counts {
        drop(self.running);

        let mut counts = Counts::new();
        for outcome in self.requests.await.unwrap() {
            *counts.entry(outcome).or_default() += 1;
        }
        println!("steady requests: {counts:?}");
        counts
    }
}

pub(crate) fn client() -> Client {
    Client::builder().no_proxy().timeout(SOON).build().unwrap()
}

async fn send_until(url: String, mut stopped: oneshot::Receiver<()>) -> Vec<(Kind, u16)> {
    use Kind::{Health, Invoice, Payment, PaymentWithKey, Webhook};

    // Use an odd number of request kinds, so that the round-robin load balancer sends each kind to
    // both instances of the service.
    let kinds = [Payment, Health, PaymentWithKey, Webhook, Invoice];
    let pause = Duration::from_millis(if crate::is_full() { 25 } else { 100 });
    let client = client();

    let mut requests = JoinSet::new();
    for (id, kind) in (FIRST_ORDER..).zip(kinds.into_iter().cycle()) {
        let response = kind.request(&client, &url, id).send();
        requests.spawn(async move { (kind, response.await.unwrap().status().as_u16()) });
        tokio::select! {
            () = sleep(pause) => {}
            _ = &mut stopped => break,
        }
    }
    requests.join_all().await
}

impl Kind {
    fn request(self, client: &Client, url: &str, id: u64) -> RequestBuilder {
        let pay = || client.post(format!("{url}/orders/{id}/pay"));
        match self {
            Kind::Payment => pay(),
            Kind::PaymentWithKey => pay().header("Idempotency-Key", format!("payment-{id}")),
            Kind::Invoice => client.post(format!("{url}/orders/{id}/invoice")),
            Kind::Webhook => client
                .post(format!("{url}/webhook"))
                .body(format!("evt_{id}")),
            Kind::Health => client.get(format!("{url}/health")),
        }
    }
}
