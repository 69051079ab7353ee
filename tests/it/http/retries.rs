//! Tests with clients that send duplicate requests, disconnect and retry.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use harness::proxy::{Proxy, Trip};
use harness::server::free_port;
use tokio::time::{sleep, timeout};

use super::{Process, Reply};
use crate::fixture::Fixture;

const PAYMENTS: u64 = 1_000;

#[cfg_attr(not(feature = "redis"), ignore = "needs the feature `redis`")]
#[tokio::test]
async fn each_payment_is_charged_once_on_redis() {
    each_payment_is_charged_once(&Fixture::redis().await).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn each_payment_is_charged_once_on_postgres() {
    each_payment_is_charged_once(&Fixture::postgres().await).await;
}

async fn each_payment_is_charged_once(store: &Fixture) {
    let processes = [
        Process::start("http: serve", &store.url).await,
        Process::start("http: serve", &store.url).await,
    ];
    let customers =
        stream::iter(0..PAYMENTS).map(|payment| impatient_customer(payment, &processes));
    let abandoned = customers
        .buffer_unordered(25)
        .filter(|replies| std::future::ready(has_no_first(replies)))
        .count()
        .await;
    let runs = join_all(processes.iter().map(|process| process.get("/runs/payment"))).await;
    let charges: u64 = runs.iter().map(|count| count.parse::<u64>().unwrap()).sum();
    println!(
        "{PAYMENTS} payments, {charges} charges, {abandoned} of them for a client that had hung up"
    );
    assert_eq!(charges, PAYMENTS);
    assert!(abandoned > 0, "no client hung up during a charge");
}

fn has_no_first(replies: &[Reply]) -> bool {
    replies.iter().all(|reply| reply.has("idempotent-replayed"))
}

/// Sends duplicate requests for one payment. Up to four clients disconnect at random moments, and
/// two more retry until they get a receipt. Returns the receipts, which must all be equal.
async fn impatient_customer(payment: u64, processes: &[Process; 2]) -> Vec<Reply> {
    let mut random = fastrand::Rng::with_seed(payment);
    let (line, key) = (
        ["POST /pay?millis=100", "POST /wait?millis=100"][random.usize(..2)],
        format!("payment-{payment}"),
    );
    let impatient = (0..random.u8(1..=4)).map(|_| {
        timeout(
            Duration::from_millis(random.u64(..150)),
            processes[random.usize(..2)].send(line, &key, &key),
        )
    });
    let mut replies: Vec<_> = join_all(impatient)
        .await
        .into_iter()
        .flatten()
        .filter(|reply| reply.status != 409)
        .collect();
    let patient = async |process: &Process| loop {
        match process.send(line, &key, &key).await {
            // The client backs off before it retries.
            reply if reply.status == 409 => sleep(Duration::from_millis(30)).await,
            reply => return reply,
        }
    };
    replies.extend(join_all(processes.iter().map(patient)).await);
    assert!(
        replies
            .iter()
            .all(|reply| reply.status == 201 && reply.saved() == replies[0].saved()),
        "{replies:?}"
    );
    assert!(
        replies[0].body.starts_with(&format!("{key} ")),
        "{replies:?}"
    );
    replies
}

#[cfg_attr(not(feature = "redis"), ignore = "needs the feature `redis`")]
#[tokio::test]
async fn curl_retries_and_receives_a_response_that_a_proxy_dropped() {
    let store = Fixture::redis().await;
    let process = Process::start("http: serve", &store.url).await;
    let proxy = Proxy::start_before(process.address.clone(), free_port()).await;
    proxy.arm("POST", 0, Trip::LoseReply(Duration::ZERO));
    let output = curl(&format!("http://{}/pay", proxy.address()))
        .await
        .unwrap();
    assert!(
        output.starts_with("HTTP/1.1 201") && output.contains("idempotent-replayed: true"),
        "{output}"
    );
    assert_eq!(process.get("/runs/by-curl").await, "1");
}

#[cfg_attr(not(feature = "redis"), ignore = "needs the feature `redis`")]
#[tokio::test]
async fn curl_retries_after_a_409() {
    let store = Fixture::redis().await;
    let process = Process::start("http: serve", &store.url).await;
    let url = format!("http://{}/pay?millis=2000", process.address);
    let (one, other) = tokio::join!(curl(&url), curl(&url));
    let outputs = [one.unwrap(), other.unwrap()];
    assert!(
        outputs.iter().all(|output| output.contains("HTTP/1.1 201")),
        "{outputs:?}"
    );
    assert_eq!(process.get("/runs/by-curl").await, "1");
}

/// Runs curl with the options that `docs/recipes/http.md` recommends.
fn curl(url: &str) -> tokio::task::JoinHandle<String> {
    let guide = include_str!("../../../docs/recipes/http.md");
    let options = guide
        .lines()
        .find_map(|line| line.strip_prefix("curl ")?.split_once(" localhost"))
        .unwrap()
        .0;
    let mut curl = std::process::Command::new("curl");
    curl.args(["--disable", "--noproxy", "*", "--silent"])
        .args(options.split(' '));
    curl.args([
        "--header",
        "Idempotency-Key: 8e03978e",
        "--header",
        "Customer: 1",
        "--data",
        "by-curl",
        url,
    ]);
    tokio::task::spawn_blocking(move || {
        String::from_utf8_lossy(&curl.output().unwrap().stdout).into_owned()
    })
}
