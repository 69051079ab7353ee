//! Simulates impatient customers, who each pay from two devices.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use order_service::Failure;
use reqwest::{Response, StatusCode, header::RETRY_AFTER};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::plan::Device;
use crate::world::World;

/// How long a customer waits for a response before trying another instance.
pub(crate) const IMPATIENCE: Duration = Duration::from_secs(3);
/// How long a customer keeps trying before giving up. This is much longer than it takes for any
/// fault to end and for the service to recover.
const PATIENCE: Duration = Duration::from_secs(25);
/// The maximum delay before a customer retries, even if `Retry-After` specifies a longer one.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// How many responses of each kind the customers received.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Answers {
    pub(crate) paid: usize,
    pub(crate) busy: usize,
    pub(crate) unavailable: usize,
    pub(crate) other: usize,
    pub(crate) none: usize,
}

/// A customer who is trying to pay for an order from a single device.
#[derive(Clone)]
pub(crate) struct Customer {
    pub(crate) world: Arc<World>,
    pub(crate) answers: Arc<Mutex<Answers>>,
    pub(crate) order: String,
    pub(crate) amount: u32,
    pub(crate) key: String,
}

enum Answer {
    Paid,
    Later(Duration),
}

impl Customer {
    /// Sends the device's planned payment requests, one for each tap on the pay button, and then
    /// retries one request at a time until a receipt arrives. Returns the time from the first
    /// request to the receipt, or `None` if the customer gave up.
    pub(crate) async fn pay(
        self,
        device: Device,
        begin: Instant,
    ) -> Result<Option<Duration>, Failure> {
        let Some(first) = device.taps.iter().map(|tap| begin + tap.at).min() else {
            return Ok(None);
        };
        let mut next = device.taps.last().map_or(0, |tap| tap.instance);
        let mut taps = JoinSet::new();
        for tap in device.taps {
            let customer = self.clone();
            taps.spawn(async move {
                sleep_until(begin + tap.at).await;
                (customer.tap(tap.instance).await, first.elapsed())
            });
        }
        // Let every request finish, because a request in flight can cause a charge even if we
        // already have a receipt.
        let (mut receipt, mut pause) = (None, LONGEST_PAUSE);
        while let Some(tap) = taps.join_next().await {
            match tap? {
                (Answer::Paid, after) => receipt = receipt.or(Some(after)),
                (Answer::Later(longer), _) => pause = pause.min(longer),
            }
        }
        while receipt.is_none() && first.elapsed() < PATIENCE {
            // Back off before retrying, as the service requested with `Retry-After`.
            sleep(pause).await;
            next += 1;
            match self.tap(next).await {
                Answer::Paid => receipt = Some(first.elapsed()),
                Answer::Later(longer) => pause = longer,
            }
        }
        Ok(receipt)
    }

    async fn tap(&self, instance: usize) -> Answer {
        let url = format!("{}/orders/{}/pay", self.world.address(instance), self.order);
        let request = self
            .world
            .client()
            .post(url)
            .header("Idempotency-Key", &self.key);
        let sent = request.json(&json!({ "amount": self.amount })).send().await;
        let mut answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        let Ok(response) = sent else {
            answers.none += 1;
            return Answer::Later(Duration::from_millis(200));
        };
        match response.status() {
            StatusCode::OK => answers.paid += 1,
            StatusCode::CONFLICT => answers.busy += 1,
            StatusCode::SERVICE_UNAVAILABLE => answers.unavailable += 1,
            _ => answers.other += 1,
        }
        match response.status() {
            StatusCode::OK => Answer::Paid,
            _ => Answer::Later(
                asked_to_wait(&response)
                    .unwrap_or(LONGEST_PAUSE)
                    .min(LONGEST_PAUSE),
            ),
        }
    }
}

fn asked_to_wait(response: &Response) -> Option<Duration> {
    let seconds = response
        .headers()
        .get(RETRY_AFTER)?
        .to_str()
        .ok()?
        .parse()
        .ok()?;
    Some(Duration::from_secs(seconds))
}
