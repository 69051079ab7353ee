//! Tests the dashboard's queries against a real Prometheus server that scrapes a running service.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a panic is how a test says what broke"
)]

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use harness::eventually::eventually;
use harness::program::Program;
use harness::server::{Server, free_port};
use reqwest::Client;
use serde_json::{Value, json};

/// The timeout for steps that normally take a second or two. It allows for a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// Panels that may be empty, because the test can't reliably produce their data.
const MAY_BE_EMPTY: &[&str] = &[
    // This panel only has data if a release continues in the background or gets no response, which
    // depends on timing.
    "Background and failed releases",
];

/// The test files for the alert rules, relative to the rules' folder.
const RULE_TESTS: [&str; 3] = [
    "alerts_test.yml",
    "../../../tests/fixtures/job-alerts.json",
    "../../../tests/fixtures/monthly-job-alerts.yml",
];

/// A running instance of the service, along with its Redis server and payment provider.
struct Service {
    redis: Server,
    address: String,
    client: Client,
    _others: [Program; 2],
}

impl Service {
    /// Starts the processes. A charge takes longer than the lock's `ttl`, which causes renewals.
    /// The wait for a lock is short, so some calls fail because the lock is busy.
    async fn start(folder: &Path) -> Service {
        let redis = Server::start().await;
        let (provider, provider_address) = start_example(&[
            "provider",
            "--listen",
            "127.0.0.1:0",
            "--delay",
            "2s",
            "--failure-rate",
            "0",
        ])
        .await;
        let database = format!("sqlite:{}", folder.join("orders.db").display());
        let (service, address) = start_example(&[
            "serve",
            "--listen",
            "127.0.0.1:0",
            "--database",
            &database,
            "--locks",
            &redis.url(),
            "--provider",
            &provider_address,
            "--ttl",
            "700ms",
            "--wait",
            "100ms",
        ])
        .await;
        Service {
            redis,
            address,
            client: Client::new(),
            _others: [provider, service],
        }
    }

    async fn create_order(&self) -> String {
        let url = format!("{}/orders", self.address);
        let order = self
            .client
            .post(url)
            .json(&json!({ "amount": 1_200 }))
            .send()
            .await
            .unwrap();
        let order: Value = order.error_for_status().unwrap().json().await.unwrap();
        order["id"].as_str().unwrap().to_owned()
    }

    async fn pay(&self, order: &str) -> u16 {
        let url = format!("{}/orders/{order}/pay", self.address);
        let paid = self
            .client
            .post(url)
            .json(&json!({ "amount": 1_200 }))
            .send()
            .await;
        paid.unwrap().status().as_u16()
    }

    /// Sends two concurrent payments for the same order, so that one of them finds the lock busy.
    async fn pay_twice(&self) {
        let order = self.create_order().await;
        let (one, other) = tokio::join!(self.pay(&order), self.pay(&order));
        let mut both = [one, other];
        both.sort_unstable();
        assert_eq!(
            both,
            [200, 409],
            "one pays, and the other finds the order busy"
        );
    }

    /// Freezes Redis during a payment, so that the payment loses its lock.
    async fn lose_a_lock(&self) {
        let order = self.create_order().await;
        let payment = self.pay(&order);
        let outage = async {
            eventually("the payment holds its lock", async || {
                self.held().await >= 1.0
            })
            .await;
            self.redis.freeze();
        };
        let (status, ()) = tokio::join!(payment, outage);
        assert_eq!(status, 503, "the lock is lost");
        // While Redis is frozen, a new payment can't acquire its lock either.
        assert_eq!(self.pay(&self.create_order().await).await, 503);
        self.redis.thaw();
    }

    /// Returns the number of held locks according to `/metrics`.
    async fn held(&self) -> f64 {
        let metrics = self
            .client
            .get(format!("{}/metrics", self.address))
            .send()
            .await
            .unwrap();
        let metrics = metrics.text().await.unwrap();
        let held = metrics
            .lines()
            .filter(|line| line.starts_with("distlock_held{"));
        held.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
            .sum()
    }
}

/// Starts the service or its provider, and returns it with its address.
async fn start_example(arguments: &[&str]) -> (Program, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_order-service"));
    command
        .args(arguments)
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let program = Program::spawn(command).await;

    let line = program
        .first_line()
        .await
        .expect("it ended before it listened");
    let address = line.strip_prefix("listening on ").expect(&line);
    (program, address.to_owned())
}

struct Prometheus {
    address: String,
    client: Client,
    _process: Program,
}

impl Prometheus {
    async fn start(folder: &Path, target: &str) -> Prometheus {
        let config = json!({
            "global": { "scrape_interval": "250ms", "scrape_timeout": "250ms", "evaluation_interval": "500ms" },
            "rule_files": [observability("prometheus/alerts.yml")],
            "scrape_configs": [{
                "job_name": "order-service",
                "static_configs": [{ "targets": [target.strip_prefix("http://").unwrap()] }],
            }],
        });
        // The configuration can be written as JSON, because JSON is valid YAML.
        let file = folder.join("prometheus.yml");
        std::fs::write(&file, config.to_string()).unwrap();
        let listen = format!("127.0.0.1:{}", free_port());
        let mut command = Command::new("prometheus");
        command.arg(format!("--config.file={}", file.display()));
        command.arg(format!(
            "--storage.tsdb.path={}",
            folder.join("tsdb").display()
        ));
        command
            .arg(format!("--web.listen-address={listen}"))
            .arg("--log.level=error");
        let process = Program::spawn(command).await;
        let prometheus = Prometheus {
            address: format!("http://{listen}"),
            client: Client::new(),
            _process: process,
        };
        eventually("Prometheus has scraped the service", async || {
            prometheus.has_data("up == 1").await.is_ok()
        })
        .await;
        prometheus
    }

    async fn get(&self, path: &str, query: &[(&str, &str)]) -> Result<Value, String> {
        let url = format!("{}/api/v1/{path}", self.address);
        let answer = self
            .client
            .get(url)
            .query(query)
            .send()
            .await
            .map_err(|error| error.to_string())?;
        let answer: Value = answer.json().await.map_err(|error| error.to_string())?;
        if answer["status"] == "success" {
            Ok(answer["data"].clone())
        } else {
            Err(answer.to_string())
        }
    }

    /// Checks that the query returns at least one number. `NaN`, which comes from dividing zero by
    /// zero, doesn't count.
    async fn has_data(&self, query: &str) -> Result<(), String> {
        let data = self.get("query", &[("query", query)]).await?;
        let values = data["result"].as_array().ok_or("no result")?.iter();
        let mut numbers = values
            .filter_map(|series| series["value"][1].as_str())
            .filter(|value| *value != "NaN");
        numbers
            .next()
            .map(|_| ())
            .ok_or_else(|| format!("no data: {data}"))
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "its short leases need an idle machine; `cargo xtask full dashboard` runs it"]
async fn each_query_of_the_dashboard_works_on_a_real_prometheus() {
    let folder = tempfile::tempdir().unwrap();
    let service = Service::start(folder.path()).await;
    let prometheus = Prometheus::start(folder.path(), &service.address).await;
    // Pay once before the first scrape, because `rate` only returns data for a counter that already
    // exists and then increases.
    service.pay_twice().await;
    eventually("the first payment is scraped", async || {
        prometheus
            .has_data(r#"distlock_acquires_total{result="acquired"}"#)
            .await
            .is_ok()
    })
    .await;
    service.pay_twice().await;
    service.lose_a_lock().await;
    service.pay_twice().await;

    for (panel, query) in queries() {
        let mut last = Ok(());
        let begin = Instant::now();
        let answered = loop {
            let may_be_empty = MAY_BE_EMPTY.contains(&panel.as_str());
            match prometheus.has_data(&query).await {
                Ok(()) => break true,
                Err(why) if may_be_empty && why.starts_with("no data") => break true,
                Err(_) if begin.elapsed() > PATIENCE => break false,
                Err(why) => last = Err(why),
            }
            // Wait before retrying, because the query's result can only change after the next
            // scrape.
            tokio::time::sleep(Duration::from_millis(250)).await;
        };
        assert!(answered, "panel `{panel}`, query `{query}`: {last:?}");
    }

    let rules = prometheus.get("rules", &[]).await.unwrap();
    let rules = rules["groups"][0]["rules"].as_array().unwrap();
    assert!(rules.len() >= 4, "{rules:?}");
    assert!(rules.iter().all(|rule| rule["health"] == "ok"), "{rules:?}");
    let lost = r#"ALERTS{alertname="DistlockLockLost",reason="expired",alertstate="firing"}"#;
    eventually("the lost lock is told", async || {
        prometheus.has_data(lost).await.is_ok()
    })
    .await;
    let left = r#"distlock_doubts_total{function="order_service::pay::charge_once",result="left"}"#;
    eventually("the doubt of the lost lock is counted", async || {
        prometheus.has_data(left).await.is_ok()
    })
    .await;
}

#[test]
fn the_alert_rules_pass_their_tests() {
    let folder = observability("prometheus");
    promtool(&folder, ["check", "rules", "alerts.yml"]);
    promtool(&folder, ["check", "config", "prometheus.yml"]);

    for tests in RULE_TESTS {
        promtool(&folder, ["test", "rules", tests]);
    }
}

/// A managed Prometheus service adds a label such as `namespace` to each alert and each recorded
/// series, and the rules must still work.
#[test]
fn the_alert_rules_still_work_when_prometheus_adds_a_namespace_label() {
    let folder = tempfile::tempdir().unwrap();
    let read = |name| std::fs::read_to_string(observability("prometheus").join(name)).unwrap();

    let rules = read("alerts.yml")
        .replace(" labels:\n", " labels:\n          namespace: prod\n")
        .replace(
            "- record:",
            "- labels: { namespace: prod }\n        record:",
        );
    assert_eq!(
        rules.matches("namespace: prod").count(),
        rules.matches(" expr:").count(),
        "each rule gets the label"
    );
    std::fs::write(folder.path().join("alerts.yml"), rules).unwrap();

    for name in RULE_TESTS {
        let tests = read(name)
            .replace("../../docs/observability/prometheus/", "")
            .replace("exp_labels: {", "exp_labels: { namespace: prod,");
        std::fs::write(folder.path().join("tests.yml"), tests).unwrap();
        promtool(folder.path(), ["test", "rules", "tests.yml"]);
    }
}

fn promtool(folder: &Path, arguments: [&str; 3]) {
    let output = Command::new("promtool")
        .args(arguments)
        .current_dir(folder)
        .output()
        .unwrap_or_else(|why| panic!("promtool: {why}; `cargo xtask needs` installs it"));

    let said = [output.stdout, output.stderr].concat();
    assert!(
        output.status.success(),
        "promtool {arguments:?}: {}",
        String::from_utf8_lossy(&said)
    );
}

/// Returns each dashboard query with its panel's title. The queries are what Grafana would send
/// with all filters set to "All".
fn queries() -> Vec<(String, String)> {
    let dashboard = std::fs::read_to_string(observability("grafana/distlock.json")).unwrap();
    let dashboard: Value = serde_json::from_str(&dashboard).unwrap();
    let panels = dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|panel| panel["type"] != "row");
    let queries: Vec<_> = panels
        .flat_map(|panel| {
            let title = panel["title"].as_str().unwrap();
            let targets = panel["targets"].as_array().unwrap().iter();
            targets.map(move |target| {
                (
                    title.to_owned(),
                    filled_in(target["expr"].as_str().unwrap()),
                )
            })
        })
        .collect();
    assert!(
        queries.len() > 10,
        "the dashboard has lost its queries: {queries:?}"
    );
    queries
}

fn filled_in(expression: &str) -> String {
    let values = [
        ("$__rate_interval", "1m"),
        ("$__range", "30m"),
        ("$job", ".*"),
        ("$function", ".*"),
        ("$kind", ".*"),
    ];
    let filled = values
        .into_iter()
        .fold(expression.to_owned(), |text, (name, value)| {
            text.replace(name, value)
        });
    assert!(!filled.contains('$'), "an unknown variable in `{filled}`");
    filled
}

fn observability(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../docs/observability")
        .join(path)
        .canonicalize()
        .unwrap()
}
