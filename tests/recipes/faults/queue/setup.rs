//! Starts the servers and consumers of one test, and counts what happened to the messages.

use std::time::Duration;

use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::{self, Context};
use futures_util::TryStreamExt;
use harness::daemon::{Daemon, words};
use harness::eventually::{eventually, within};
use harness::folder::Folder;
use harness::postgres::Database;
use harness::process::Child;
use harness::server::{Server, free_port};

use super::consumer::ROLE;
use super::mail::Provider;

/// The longest that the consumers may need for all messages, including redeliveries.
const MAX_RUN_TIME: Duration = Duration::from_secs(600);

/// Each deposit takes a moment, so that a fault finds some of them in progress.
const ACCOUNTS: &str = "
    INSERT INTO accounts SELECT generate_series(0, 999), 0;
    CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_sleep(0.3); RETURN NEW; END';
    CREATE TRIGGER slow BEFORE UPDATE ON accounts FOR EACH ROW EXECUTE FUNCTION slow()";

pub(super) struct Setup {
    /// The name of the stream, which also selects the handler: `vouchers`, `welcomes` or `deposits`.
    name: &'static str,
    pub(super) store: Server,
    pub(super) provider: Provider,
    database: Database,
    pub(super) jetstream: Context,
    address: String,
    _nats: (Daemon, Folder),
}

/// What happened to the messages. Each message has a number, which is its user or its account.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Tally {
    pub(super) repeated: usize,
    /// The payloads of the dead letters, in sorted order and without duplicates.
    pub(super) dead: Vec<String>,
    pub(super) lost: usize,
}

impl Setup {
    pub(super) async fn start(name: &'static str) -> Setup {
        let (port, folder) = (free_port(), Folder::new());
        let (data, log) = (
            folder.root().display().to_string(),
            folder.root().with_file_name("log"),
        );
        let arguments = words(&format!(
            "--jetstream --addr 127.0.0.1 --port {port} --store_dir {data}"
        ));
        let nats = Daemon::start("/usr/sbin/nats-server", arguments, log).await;
        let address = format!("127.0.0.1:{port}");
        nats.until(async || nats.log().contains("Server is ready"))
            .await;

        let database = Database::create().await;
        database
            .run(tables!("deduplicate-webhooks-and-queue-messages"))
            .await;
        database.run(ACCOUNTS).await;

        let durable = Server::options()
            .directive("appendonly", "yes")
            .directive("appendfsync", "always");
        Setup {
            name,
            store: durable.start().await,
            provider: Provider::start(),
            database,
            jetstream: jetstream::new(async_nats::connect(&address).await.unwrap()),
            address,
            _nats: (nats, folder),
        }
    }

    /// Starts a consumer, and waits until the stream exists.
    pub(super) async fn consumer(&self) -> Child {
        self.consumer_with("").await.0
    }

    /// Also returns the address of the consumer's web server, or the reason why it didn't start.
    pub(super) async fn consumer_with(&self, change: &str) -> (Child, String) {
        let (store, database) = (self.store.url(), self.database.url());
        let arguments = [
            self.name,
            &self.address,
            &store,
            &database,
            &self.provider.address,
            change,
        ];
        let child = Child::spawn(ROLE, &arguments).await;
        let started = child.event("started").await;
        (child, started)
    }

    pub(super) async fn publish(&self, numbers: impl IntoIterator<Item = u64>) {
        for number in numbers {
            self.publish_text(self.payload(number)).await;
        }
    }

    pub(super) async fn publish_text(&self, payload: String) {
        let subject = format!("{}.send", self.name);
        let stored = self.jetstream.publish(subject, payload.into()).await;
        stored.unwrap().await.unwrap();
    }

    pub(super) async fn until_effects(&self, count: usize) {
        eventually("the effects", async || self.effects().await.len() >= count).await;
    }

    /// Waits until every message is acknowledged, and prints a row for the messages `0..count`.
    pub(super) async fn tally(&self, fault: &str, count: u64) -> Tally {
        within(MAX_RUN_TIME, "an empty queue", async || {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let workers = self.workers().await.unwrap();
            let info = workers.cached_info();
            info.num_pending == 0 && info.num_ack_pending == 0
        })
        .await;
        self.count(fault, count).await
    }

    /// Like `tally`, without waiting.
    pub(super) async fn count(&self, fault: &str, count: u64) -> Tally {
        let (effects, dead) = (self.effects().await, self.dead_letters().await);
        let times = |number| effects.iter().filter(|it| **it == number).count();
        let is_lost = |number: &u64| times(*number) == 0 && !dead.contains(&self.payload(*number));
        let done = (0..count).filter(|number| times(*number) > 0).count();
        let repeated = (0..count).filter(|number| times(*number) > 1).count();
        let lost = (0..count).filter(is_lost).count();

        println!(
            "| {} | {fault} | {done} of {count} took effect | {repeated} repeated | {} dead-lettered | {lost} lost |",
            self.name,
            dead.len(),
        );
        Tally {
            repeated,
            dead,
            lost,
        }
    }

    fn payload(&self, number: u64) -> String {
        match self.name {
            "deposits" => format!(r#"["evt_{number}", {number}, 1]"#),
            _ => number.to_string(),
        }
    }

    /// Returns a message's number once for each time that the message took effect.
    async fn effects(&self) -> Vec<u64> {
        let deposits = "SELECT id FROM accounts, generate_series(1, balance)";
        let deposits = self
            .database
            .query(deposits)
            .await
            .into_iter()
            .flatten()
            .flatten();
        deposits
            .map(|id| id.parse().unwrap())
            .chain(self.provider.sent())
            .collect()
    }

    /// Returns how many deliveries all messages have used.
    pub(super) async fn deliveries(&self) -> u64 {
        let workers = self.workers().await.unwrap();
        workers.cached_info().delivered.consumer_sequence
    }

    async fn workers(&self) -> Option<PullConsumer> {
        let workers = self
            .jetstream
            .get_consumer_from_stream("workers", self.name);
        workers.await.ok()
    }

    async fn dead_letters(&self) -> Vec<String> {
        let (config, stream) = (pull::Config::default(), format!("{}_DEAD", self.name));
        let reader = self.jetstream.create_consumer_on_stream(config, stream);
        let reader: PullConsumer = reader.await.unwrap();
        let letters = reader.fetch().max_messages(1_000).messages().await.unwrap();

        let texts = letters.map_ok(|letter| {
            let reason = letter.headers.as_ref().and_then(|it| it.get("Error"));
            assert!(reason.is_some(), "a dead letter has no reason");
            String::from_utf8_lossy(&letter.payload).into_owned()
        });
        let mut texts: Vec<_> = texts.try_collect().await.unwrap();
        texts.sort();
        texts.dedup();
        texts
    }
}
