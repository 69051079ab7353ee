//! Tests that `#[instrument]` records the same fields below our attribute as on a plain function.

use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use distlock::{LockError, LockManager, distributed_lock, scheduled};
use tracing::field::Field;
use tracing::span::{Attributes, Id};
use tracing::{Span, Subscriber, instrument};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::block_on;

#[derive(Clone, Debug)]
struct Path(u64);

#[derive(Clone, Debug)]
struct Payment {
    cents: u64,
    _card: &'static str,
}

#[distributed_lock(key = "order:<id>")]
#[instrument]
async fn pay(
    Path(id): Path,
    Payment { mut cents, .. }: Payment,
    _: &str,
) -> Result<u64, LockError> {
    cents += 1;
    Ok(cents)
}

#[distributed_lock(key = "order:<id>", on_drop = finish)]
#[instrument(skip(id), fields(id = %id))]
async fn detached(
    Path(id): Path,
    Payment { ref cents, .. }: Payment,
    _: &'static str,
) -> Result<u64, LockError> {
    Ok(*cents)
}

#[distributed_lock(key = "order:<id>")]
#[instrument(parent = parent, skip(parent))]
async fn with_parent(parent: Span, id: u64, cents: u64) -> Result<u64, LockError> {
    Ok(cents)
}

#[distributed_lock(key = "order:<id>")]
#[instrument(ret, err)]
#[allow(clippy::manual_async_fn)]
fn returned(
    Path(id): Path,
    Payment { cents, .. }: Payment,
) -> impl Future<Output = Result<u64, LockError>> {
    async move { Ok::<_, LockError>(cents) }
}

#[scheduled(key = "report:<id>", every = "365d")]
#[instrument]
async fn job(Path(id): Path, Payment { cents, .. }: Payment, _: &str) {}

/// Collects the fields of this file's spans.
struct Fields(Arc<Mutex<Vec<String>>>);

impl<S: Subscriber> Layer<S> for Fields {
    fn on_new_span(&self, span: &Attributes<'_>, _: &Id, _: Context<'_, S>) {
        let mut fields = Vec::new();
        span.record(&mut |field: &Field, value: &dyn Debug| {
            fields.push(format!("{field}={value:?}"));
        });
        fields.sort();
        if span.metadata().target() == module_path!() {
            self.0.lock().unwrap().push(fields.join(" "));
        }
    }
}

#[test]
fn tracing_spans_record_only_the_bound_variables_of_destructured_parameters() {
    let spans = Arc::default();
    let _default = tracing::subscriber::set_default(
        tracing_subscriber::registry().with(Fields(Arc::clone(&spans))),
    );
    let (locks, payment) = (LockManager::in_memory(), || Payment {
        cents: 5,
        _card: "a card",
    });
    block_on(locks.scope(async {
        assert_eq!(pay(Path(42), payment(), "a token").await.unwrap(), 6);
        detached(Path(42), payment(), "a token").await.unwrap();
        with_parent(Span::none(), 42, 5).await.unwrap();
        returned(Path(42), payment()).await.unwrap();
        let run = async {
            while locks.jobs("").await.unwrap().is_empty() {
                tokio::task::yield_now().await;
            }
            let run = locks.trigger_job("report:42").await.unwrap();
            run.wait().await.unwrap();
            locks.shutdown(std::time::Duration::ZERO).await;
        };
        tokio::join!(job(Path(42), payment(), "a token"), run);
    }));
    assert_eq!(*spans.lock().unwrap(), ["cents=5 id=42"; 5]);
}
