//! The child process that runs the manual's consumer and its handlers.

use harness::process::emit;

use crate::begin;

sample!("consume-a-queue-1");
sample!("consume-a-queue-2");
sample!("deduplicate-webhooks-and-queue-messages-1");
sample!("send-an-email-once-1");
sample!("send-an-email-once-2");

pub(crate) const ROLE: &str = "consumer";

static PROVIDER: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// Consumes messages with the lock manager's default settings, until `stop` completes.
pub(crate) async fn run(arguments: &[String], stop: impl Future) {
    let [name, nats, store, database, provider] = arguments else {
        panic!("unexpected arguments: {arguments:?}");
    };
    tracing_subscriber::fmt().init();
    PROVIDER.get_or_init(|| provider.clone());

    let locks = LockManager::connect(store).await.unwrap();
    let nats = async_nats::connect(nats).await.unwrap();
    let database = sqlx::PgPool::connect(database).await.unwrap();
    let deposit = |(id, account, cents)| handle_deposit(database.clone(), id, account, cents);

    let outcome = match name.as_str() {
        "vouchers" => consume(&locks, nats, name, send_voucher, stop).await,
        "welcomes" => consume(&locks, nats, name, welcome, stop).await,
        _ => consume(&locks, nats, name, deposit, stop).await,
    };
    emit("stopped", format!("{outcome:?}"));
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
