//! Receives JSON messages from NATS `JetStream`, and acknowledges, delays or dead-letters each one.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::time::{Duration, SystemTime};

use async_nats::HeaderMap;
use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::context::ConsumerInfoErrorKind::{NotFound, StreamNotFound};
use async_nats::jetstream::stream::{Config, RetentionPolicy};
use async_nats::jetstream::{self, AckKind, Context, Message};
use futures_util::{FutureExt, TryStreamExt};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::HandlerError;

const CONCURRENCY: usize = 20;

/// NATS delivers a message again if it hears nothing about it for this long.
const ACK_WAIT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
pub(super) struct Queue {
    /// The name of the stream, which is created if it is missing. It can't contain a dot.
    pub(super) stream: &'static str,
    pub(super) subject: &'static str,
    pub(super) max_deliveries: u32,
    /// An older message is dead-lettered, because its saved result may have expired.
    pub(super) max_age: Duration,
}

pub(super) struct Consumer {
    queue: Queue,
    jetstream: Context,
    workers: PullConsumer,
    running: JoinSet<()>,
}

impl Consumer {
    pub(super) async fn open(nats: async_nats::Client, queue: Queue) -> anyhow::Result<Consumer> {
        let (
            jetstream,
            Queue {
                stream, subject, ..
            },
        ) = (jetstream::new(nats), queue);

        // A work queue forgets each message that is acknowledged, so a new consumer can't repeat it.
        let messages = Config {
            retention: RetentionPolicy::WorkQueue,
            ..stream_config(stream.to_owned(), subject.to_owned())
        };
        let messages = jetstream.get_or_create_stream(messages).await?;
        let dead_letters = stream_config(format!("{stream}_DEAD"), dead_subject(queue));
        jetstream.get_or_create_stream(dead_letters).await?;

        // Somebody else may have created either stream with other subjects.
        let owner = jetstream.stream_by_subject(subject).await.ok();
        anyhow::ensure!(
            owner.as_deref() == Some(stream),
            "the stream `{stream}` doesn't store `{subject}`"
        );
        let dead = dead_subject(queue);
        let owner = jetstream.stream_by_subject(&dead).await;
        anyhow::ensure!(
            owner.is_ok(),
            "no stream stores the dead letters on `{dead}`"
        );

        // Don't set `max_deliver`, because NATS would give up on a message without dead-lettering it.
        let workers = pull::Config {
            durable_name: Some("workers".to_owned()),
            filter_subject: subject.to_owned(),
            ack_wait: ACK_WAIT,
            // With a limit, messages that wait for a retry would hold up all others.
            max_ack_pending: -1,
            ..pull::Config::default()
        };
        Ok(Consumer {
            queue,
            workers: messages.create_consumer(workers).await?,
            jetstream,
            running: JoinSet::new(),
        })
    }

    /// Starts a task for each message, until this future is dropped or NATS has lost the consumer.
    pub(super) async fn receive<T, F>(&mut self, handler: impl Fn(T) -> F) -> anyhow::Error
    where
        T: serde::de::DeserializeOwned,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        loop {
            match self.fetch(&handler).await {
                Ok(1..) => continue,
                Ok(0) => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to receive messages");
                    sleep(Duration::from_secs(1)).await;
                }
            }

            // A queue that is gone looks just like an empty one. A restart creates it again.
            if let Err(error) = self.workers.info().await
                && matches!(error.kind(), NotFound | StreamNotFound)
            {
                return anyhow::Error::new(error).context("NATS has lost the queue");
            }
        }
    }

    /// Fetches only as many messages as can start right away, and returns how many have arrived.
    async fn fetch<T, F>(&mut self, handler: impl Fn(T) -> F) -> Result<usize, async_nats::Error>
    where
        T: serde::de::DeserializeOwned,
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        while self.running.try_join_next().is_some() {}
        if self.running.len() == CONCURRENCY {
            self.running.join_next().await;
        }

        let batch = self.workers.batch().expires(Duration::from_secs(2));
        let batch = batch.max_messages(CONCURRENCY - self.running.len());
        let (mut messages, mut count) = (batch.messages().await?, 0);
        while let Some(message) = messages.try_next().await? {
            let work = serde_json::from_slice(&message.payload).map(&handler);
            let delivery = Delivery {
                queue: self.queue,
                jetstream: self.jetstream.clone(),
                message,
            };
            self.running.spawn(async move {
                if let Err(error) = delivery.process(work).await {
                    tracing::warn!(%error, "failed to respond, so NATS will deliver the message again");
                }
            });
            count += 1;
        }
        Ok(count)
    }

    /// Waits until every message in progress has its response.
    pub(super) async fn drain(&mut self) {
        while self.running.join_next().await.is_some() {}
    }
}

struct Delivery {
    queue: Queue,
    jetstream: Context,
    message: Message,
}

impl Delivery {
    async fn process<F>(self, work: serde_json::Result<F>) -> Result<(), async_nats::Error>
    where
        F: Future<Output = Result<(), HandlerError>>,
    {
        let info = self.message.info()?;
        let (deliveries, sequence) = (u32::try_from(info.delivered)?, info.stream_sequence);
        let age = SystemTime::from(info.published)
            .elapsed()
            .unwrap_or_default();

        let rejected = |reason: &str| Err(HandlerError::Rejected(reason.to_owned()));
        let outcome = match work {
            // The last delivery got no response, so this message may be what kills the process.
            _ if deliveries > self.queue.max_deliveries => rejected("it has no deliveries left"),
            _ if age > self.queue.max_age => {
                rejected("it is old, and may have been handled before")
            }
            Ok(work) => self.with_progress(work).await,
            Err(error) => rejected(&error.to_string()),
        };
        let Err(error) = outcome else {
            return self.message.double_ack().await;
        };

        if let Some(delay) = error.retry_after()
            && deliveries < self.queue.max_deliveries
        {
            tracing::warn!(sequence, %error, "the message will be delivered again");
            let delay = delay.max(Duration::from_secs(deliveries.pow(2).into()));
            return self.message.ack_with(AckKind::Nak(Some(delay))).await;
        }

        // Acknowledge the message only after NATS has stored the dead letter.
        tracing::error!(sequence, %error, "the message needs a person");
        self.dead_letter(sequence, &error).await?;
        self.message.double_ack().await
    }

    /// Runs the handler, and keeps telling NATS that the message is still in progress.
    async fn with_progress<F>(&self, work: F) -> Result<(), HandlerError>
    where
        F: Future<Output = Result<(), HandlerError>>,
    {
        let work = pin!(AssertUnwindSafe(work).catch_unwind());
        let progress = async {
            loop {
                sleep(ACK_WAIT / 3).await;
                _ = timeout(ACK_WAIT / 3, self.message.ack_with(AckKind::Progress)).await;
            }
        };

        tokio::select! {
            caught = work => caught.unwrap_or_else(|_| Err(anyhow::anyhow!("the handler panicked").into())),
            never = progress => never,
        }
    }

    async fn dead_letter(
        &self,
        sequence: u64,
        error: &HandlerError,
    ) -> Result<(), async_nats::Error> {
        let mut headers = HeaderMap::new();
        headers.insert("Sequence", sequence.to_string());
        headers.insert("Error", error.to_string().replace(['\r', '\n'], " "));

        let (subject, payload) = (dead_subject(self.queue), self.message.payload.clone());
        let stored = self
            .jetstream
            .publish_with_headers(subject, headers, payload);
        stored.await?.await?;
        Ok(())
    }
}

fn stream_config(name: String, subject: String) -> Config {
    Config {
        name,
        subjects: vec![subject],
        ..Config::default()
    }
}

/// The subject has its own prefix, so that a wildcard in the queue's stream doesn't match it.
fn dead_subject(queue: Queue) -> String {
    format!("dead-letters.{}", queue.stream)
}
