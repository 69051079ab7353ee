//! The child process that runs `examples/queue_consumer`, with the manual's handlers.
#![allow(dead_code, reason = "the test takes the place of the example's `main`")]

use harness::process::emit;

use crate::begin;

sample!("queue_consumer");
sample!("deduplicate-webhooks-and-queue-messages-1");
sample!("send-an-email-once-1");

pub(crate) const ROLE: &str = "consumer";

/// The provider is never available for these users.
pub(super) const UNREACHABLE: std::ops::Range<u64> = 10_000..11_000;

/// A message for this user aborts the process.
pub(super) const FATAL: u64 = 20_000;

static PROVIDER: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// Consumes messages with the lock manager's default settings, until `stop` completes.
pub(crate) async fn run(arguments: &[String], stop: impl Future) {
    let [name, nats, store, database, provider, change] = arguments else {
        panic!("unexpected arguments: {arguments:?}");
    };
    tracing_subscriber::fmt().init();
    PROVIDER.get_or_init(|| provider.clone());

    let locks = LockManager::connect(store).await.unwrap();
    locks.install().unwrap();
    let database = sqlx::PgPool::connect(database).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let nats = async_nats::connect(nats).await.unwrap();
    let consumer = match Consumer::open(nats, queue_for(name, change)).await {
        Ok(consumer) => consumer,
        Err(error) => return emit("started", error),
    };
    emit("started", listener.local_addr().unwrap());

    let deposit = |(id, account, cents)| handle_deposit(database.clone(), id, account, cents);
    let outcome = match name.as_str() {
        "vouchers" => serve(&locks, listener, consumer, voucher, stop).await,
        "welcomes" => serve(&locks, listener, consumer, welcome, stop).await,
        _ => serve(&locks, listener, consumer, deposit, stop).await,
    };
    emit(
        "stopped",
        format!("{:?}", outcome.map_err(|it| it.to_string())),
    );
}

/// Returns the example's queue under another name. `change` lowers a limit that no test can wait for.
fn queue_for(name: &str, change: &str) -> Queue {
    let mut queue = Queue {
        stream: name.to_owned().leak(),
        subject: format!("{name}.send").leak(),
        ..VOUCHERS
    };
    match change {
        "two deliveries" => queue.max_deliveries = 2,
        "all are old" => queue.max_age = Duration::ZERO,
        _ => assert_eq!(change, ""),
    }
    queue
}

async fn voucher(user: u64) -> Result<(), HandlerError> {
    if user == FATAL {
        std::process::abort();
    }
    if UNREACHABLE.contains(&user) {
        return Err(HandlerError::Unavailable("no route".to_owned()));
    }
    send_voucher(user).await
}

/// The client for the provider in `mail.rs`.
mod provider {
    use anyhow::Context;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::{HandlerError, PROVIDER};

    pub(super) async fn send(user: u64, _subject: &str) -> Result<(), HandlerError> {
        assert!(user != u64::MAX, "a bug in the handler");

        let connected = TcpStream::connect(PROVIDER.get().unwrap()).await;
        let mut stream = connected.map_err(|error| HandlerError::Unavailable(error.to_string()))?;

        stream.write_u64(user).await.context("send")?;
        stream.read_u8().await.context("receive")?;
        Ok(())
    }
}
