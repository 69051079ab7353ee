//! Tests that `#[once]` compiles on each kind of function.
#![deny(warnings)]
#![forbid(unsafe_code)]

use std::future::{Future, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use distlock::{LockError, LockManager, distributed_lock, once};
use serde::Serialize;

type Result<T = u64> = std::result::Result<T, LockError>;

pub struct Database;

pub struct Path<T>(pub T);

#[derive(Serialize)]
pub struct Payment {
    pub order: u64,
    pub cents: u64,
}

async fn find_charge(id: &str) -> Result<Option<u64>> {
    ready(Ok(id.parse().ok())).await
}

#[distlock::once(key = "order:<id>", recover = find_charge(&id), settle = "20s", idempotent = "24h")]
async fn with_recover(id: String, cents: u64) -> Result {
    Ok(cents)
}

#[once(key = "order:<id>", idempotent = "24h")]
async fn without_a_fingerprint(id: u64) -> Result {
    Ok(1)
}

#[once(key = "order:<id>", skip(database, request_id,), idempotent = "24h")]
async fn skipping(database: Arc<Database>, id: u64, request_id: String, cents: u64) -> Result {
    drop((database, request_id));
    Ok(cents)
}

#[once(key = "order:<payment.order>", idempotent = "24h")]
async fn with_a_field_in_the_key(payment: Payment) -> Result {
    Ok(payment.cents)
}

#[once(key = "order:<id>", idempotent = "24h")]
async fn with_patterns(Path(id): Path<u64>, Payment { mut cents, .. }: Payment, _: Database, _note: String) -> Result {
    cents += 1;
    Ok(cents)
}

#[once(keys = ["account:<from>", "account:<to>"], idempotent = "24h")]
async fn with_two_keys(from: u64, to: u64, cents: u64) -> Result {
    Ok(cents)
}

#[once(key = "order:<id>", idempotent = "24h")]
async fn with_conditional_parameters(id: u64, #[cfg(any())] absent: Database, #[cfg(all())] cents: u64) -> Result {
    Ok(cents)
}

#[once(key = "order:<id>", idempotent = "24h")]
async fn generic<T: Serialize + Send + 'static>(id: u64, item: T, note: impl Serialize + Send + 'static) -> Result {
    drop((item, note));
    Ok(1)
}

#[once(
    key = "order:<id>", idempotent = "7d", keep_doubt = "30d", wait = Duration::from_secs(1), on_drop = cancel,
    fingerprint = currency, skip(database, cents), name = "pay", at_most_once, or_else = |_| Ok(0), lease = lease,
)]
async fn with_other_defaults(database: &Database, id: &str, currency: &str, cents: u64) -> Result {
    let _: (&Database, bool) = (database, lease.is_held());
    Ok(cents)
}

#[once(key = "order:<id>", blocking, manager = locks, idempotent = "24h")]
fn blocking(locks: &LockManager, id: &str, currency: &str) -> Result<String> {
    Ok(currency.to_owned())
}

#[once(key = "order:<id>", idempotent = "24h")]
fn returning_its_future(id: u64, cents: u64) -> impl Future<Output = Result> + Send {
    ready(Ok(cents))
}

#[once(key = "order:<id>", idempotent = "24h")]
fn returning_a_boxed_future(id: u64, cents: u64) -> Pin<Box<dyn Future<Output = Result> + Send>> {
    Box::pin(ready(Ok(cents)))
}

#[once(key = "order:<id>", idempotent = "24h")]
#[distributed_lock(key = "account:<account>")]
async fn above_a_lock(id: u64, account: u64) -> Result {
    Ok(1)
}

mod stacked {
    use distlock::{distributed_lock, once};

    #[distributed_lock(key = "account:<account>")]
    #[once(key = "order:<id>", idempotent = "24h")]
    pub async fn below_a_lock(id: u64, account: u64) -> super::Result {
        Ok(1)
    }
}

#[once(key = "order:<id>", idempotent = "24h")]
#[tracing::instrument]
async fn instrumented(id: u64, Payment { cents, .. }: Payment) -> Result {
    Ok(cents)
}

macro_rules! payment {
    ($name:ident, $amount:ident) => {
        #[once(key = "order:<id>", idempotent = "24h")]
        async fn $name(id: u64, $amount: u64) -> Result {
            Ok($amount)
        }
    };
}

payment!(from_a_macro, cents);

pub struct Shop {
    locks: LockManager,
}

impl Shop {
    #[once(key = "order:<id>", manager = self.locks, recover = self.find(id), settle = "20s", idempotent = "24h", skip(self))]
    async fn by_arc(self: Arc<Self>, id: u64, cents: u64) -> Result {
        Ok(cents)
    }

    #[once(key = "order:<id>", manager = self.locks, on_drop = cancel, skip(self), idempotent = "24h")]
    async fn by_reference(&self, id: u64, cents: u64) -> Result {
        Ok(cents)
    }

    async fn find(&self, id: u64) -> Result<Option<u64>> {
        ready(Ok(Some(id))).await
    }
}

#[async_trait]
trait Pay {
    async fn pay(self: Arc<Self>, id: Path<u64>, payment: Payment, database: Database) -> Result;
}

#[async_trait]
impl Pay for Shop {
    #[once(key = "order:<id>", idempotent = "24h", skip(self))]
    async fn pay(self: Arc<Self>, Path(id): Path<u64>, Payment { cents, .. }: Payment, _: Database) -> Result {
        Ok(cents)
    }
}

fn send<T: Send>(_: T) {}

fn main() {
    let payment = || Payment { order: 1, cents: 2 };
    let shop = Arc::new(Shop { locks: LockManager::in_memory() });
    send(with_recover(String::new(), 2));
    send(without_a_fingerprint(1));
    send(skipping(Arc::new(Database), 1, String::new(), 2));
    send(with_a_field_in_the_key(payment()));
    send(with_patterns(Path(1), payment(), Database, String::new()));
    send(with_two_keys(1, 2, 3));
    send(with_conditional_parameters(1, 2));
    send(generic(1, 2, 3));
    send(with_other_defaults(&Database, "", "", 2));
    send(blocking(&shop.locks, "", ""));
    send(returning_its_future(1, 2));
    send(returning_a_boxed_future(1, 2));
    send(above_a_lock(1, 2));
    send(stacked::below_a_lock(1, 2));
    send(instrumented(1, payment()));
    send(from_a_macro(1, 2));
    send(shop.clone().by_arc(1, 2));
    send(shop.by_reference(1, 2));
    send(shop.pay(Path(1), payment(), Database));
}
