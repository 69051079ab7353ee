//! Runs real HTTP clients, which retry a payment using their own retry logic.

use std::process::Command;
use std::time::Instant;

use harness::eventually::SOON;
use harness::tied::{finish, tied};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::deployment::{Deployment, receipt};

#[derive(Clone, Copy, Debug)]
enum Program {
    Urllib3,
    Curl,
}

/// A client process that pays one order.
pub(crate) struct Payment {
    client: String,
    order: u64,
    process: JoinHandle<(String, Instant)>,
}

/// A payment that has received its receipt.
pub(crate) struct Paid {
    /// Describes the client, and lists the HTTP status of each attempt.
    pub(crate) summary: String,
    pub(crate) first_status: u16,
    pub(crate) at: Instant,
}

/// Starts two payments with each client program: one with an `Idempotency-Key` and one without.
pub(crate) fn start(deployment: &Deployment) -> Vec<Payment> {
    let programs = [(Program::Urllib3, 100), (Program::Curl, 200)];
    let pairs = programs.map(|(program, order)| program.start_pair(deployment, order));
    pairs.into_iter().flatten().collect()
}

/// Like [`start`], but pays for different orders, and returns while the provider is still charging
/// them.
pub(crate) async fn start_charges(deployment: &Deployment) -> Vec<Payment> {
    let mut payments = Vec::new();

    // Start the Python client first. Python can be so slow to start that, in the other order,
    // curl's charge could finish before Python's had begun.
    for (program, order) in [(Program::Urllib3, 300), (Program::Curl, 400)] {
        for payment in program.start_pair(deployment, order) {
            deployment.charged(payment.order).await;
            payments.push(payment);
        }
    }
    payments
}

impl Payment {
    /// Waits for the client to exit, and checks that it received the receipt for a charge.
    pub(crate) async fn paid(self, deployment: &Deployment) -> Paid {
        let ended = timeout(3 * SOON, self.process).await;
        let statuses = deployment.balancer.statuses(&path(self.order));
        let summary = format!("order {}, {}, {statuses:?}", self.order, self.client);
        let Ok(Ok((output, at))) = ended else {
            panic!("{summary}: {ended:?}");
        };

        // Check only the end of the output, because curl also prints the responses to failed
        // attempts.
        assert!(
            output.ends_with(&receipt(self.order)),
            "{summary}: {output}"
        );
        deployment.charged(self.order).await;
        Paid {
            summary,
            first_status: statuses[0],
            at,
        }
    }
}

impl Program {
    /// Pays `order` without an `Idempotency-Key`, and the next order with one.
    fn start_pair(self, deployment: &Deployment, order: u64) -> [Payment; 2] {
        [(order, false), (order + 1, true)].map(|(order, has_key)| {
            let url = format!("{}{}", deployment.balancer.url, path(order));
            let header = has_key.then(|| format!("Idempotency-Key: payment-{order}"));
            let mut command = self.command(&url, header.as_deref());
            // Clear the environment, so that the developer's proxy settings don't apply.
            command.env_clear();

            Payment {
                client: format!(
                    "{self:?} {} a key",
                    if has_key { "with" } else { "without" }
                ),
                order,
                process: tokio::spawn(async { (finish(command).await, Instant::now()) }),
            }
        })
    }

    fn command(self, url: &str, header: Option<&str>) -> Command {
        match self {
            Program::Urllib3 => {
                let mut python = tied("/usr/bin/python3");
                python
                    .args(["-c", include_str!("pay.py"), url])
                    .args(header);
                python
            }
            Program::Curl => {
                let mut curl = tied("curl");
                curl.args(["--disable", "--retry", "8", "--request", "POST", url]);
                if let Some(header) = header {
                    curl.args(["--header", header]);
                }
                curl
            }
        }
    }
}

fn path(order: u64) -> String {
    format!("/orders/{order}/pay")
}
