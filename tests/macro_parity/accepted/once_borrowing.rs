//! Tests that `#[once]` compiles on functions that borrow their arguments, without any changes to
//! their signatures.
#![deny(warnings)]
#![forbid(unsafe_code)]

use std::future::{Future, ready};
use std::pin::Pin;
use std::rc::Rc;

use async_trait::async_trait;
use distlock::{LockError, LockManager, distributed_lock, once};
use serde::Serialize;
use serde::de::DeserializeOwned;

type Result<T = u64> = std::result::Result<T, LockError>;

pub struct Connection(u64);

pub struct Cursor<'a>(&'a mut Connection);

pub trait Provider: Send + Sync {
    fn charge(&self) -> u64;
}

pub trait Executor<'e>: Send {
    fn execute(self) -> u64;
}

impl Provider for Connection {
    fn charge(&self) -> u64 {
        self.0
    }
}

impl<'e> Executor<'e> for &'e mut Connection {
    fn execute(self) -> u64 {
        self.0
    }
}

async fn find_charge(connection: &mut Connection, id: &str) -> Result<Option<u64>> {
    connection.0 += 1;
    ready(Ok(id.parse().ok())).await
}

#[once(key = "order:<id>", skip(connection), recover = find_charge(connection, id), settle = "20s", idempotent = "24h")]
async fn with_a_connection(connection: &mut Connection, id: &str, items: &[u64]) -> Result {
    connection.0 += items.len() as u64;
    Ok(connection.0)
}

#[once(key = "order:<id>", skip(cursor), idempotent = "24h")]
async fn with_a_lifetime(cursor: Cursor<'_>, id: u64) -> Result {
    Ok(cursor.0.0)
}

#[once(key = "order:<id>", skip(provider, other), idempotent = "24h")]
async fn with_trait_objects(provider: &dyn Provider, other: Box<dyn Provider + '_>, id: u64) -> Result {
    Ok(provider.charge() + other.charge())
}

#[once(key = "order:<id>", skip(provider), idempotent = "24h")]
async fn with_a_generic_reference<P: Provider + ?Sized>(provider: &P, id: u64) -> Result {
    Ok(provider.charge())
}

#[once(key = "order:<id>", skip(database), idempotent = "24h")]
async fn with_an_executor<'e>(database: impl Executor<'e>, id: u64) -> Result {
    Ok(database.execute())
}

#[once(key = "order:<id>", idempotent = "24h")]
async fn with_generic_values<T: Serialize + Send>(id: u64, item: T, note: impl AsRef<str> + Serialize + Send) -> Result {
    drop(item);
    Ok(note.as_ref().len() as u64)
}

#[once(key = "order:<id>", idempotent = "24h")]
async fn with_a_generic_result<T: Serialize + DeserializeOwned + Default + Send>(id: u64) -> Result<T> {
    Ok(T::default())
}

#[once(key = "order:<id>", idempotent = "24h")]
async fn without_send(id: &str) -> Result {
    let receipt = Rc::new(1);
    ready(()).await;
    Ok(*receipt)
}

#[once(key = "order:<id>", idempotent = "24h")]
#[distributed_lock(key = "account:<account>")]
#[tracing::instrument]
async fn stacked(id: &str, account: &str) -> Result {
    Ok(1)
}

pub struct Shop<P> {
    locks: LockManager,
    provider: P,
}

impl<P: Provider> Shop<P> {
    #[once(key = "order:<id>", manager = self.locks, recover = self.find(id), settle = "20s", idempotent = "24h", skip(self))]
    async fn shared(&self, id: &str, cents: u64) -> Result {
        Ok(self.provider.charge() + cents)
    }

    #[once(key = "order:<id>", manager = self.locks, recover = self.find(id), settle = "20s", or_else = Err, idempotent = "24h", skip(self))]
    async fn exclusive(&mut self, id: &str, cents: u64) -> Result {
        self.locks = LockManager::in_memory();
        Ok(cents)
    }

    #[once(key = "order:<id>", idempotent = "24h", skip(self))]
    fn boxed<'a>(&'a self, id: &'a str) -> Pin<Box<dyn Future<Output = Result> + Send + 'a>> {
        Box::pin(async move { Ok(self.provider.charge() + id.len() as u64) })
    }

    async fn find(&self, id: &str) -> Result<Option<u64>> {
        ready(Ok(id.parse().ok())).await
    }
}

#[async_trait]
trait Payments {
    async fn pay(&self, connection: &mut Connection, id: &str, cents: u64) -> Result;

    #[once(key = "refund:<id>", idempotent = "24h", skip(self))]
    async fn refund(&self, id: &str) -> Result {
        self.pay(&mut Connection(1), id, 0).await
    }
}

#[async_trait]
impl<P: Provider> Payments for Shop<P> {
    #[once(key = "order:<id>", skip(self, connection), recover = find_charge(connection, id), settle = "20s", idempotent = "24h")]
    async fn pay(&self, connection: &mut Connection, id: &str, cents: u64) -> Result {
        connection.0 += cents;
        Ok(self.provider.charge())
    }
}

trait Native {
    fn send(&self, id: &str) -> impl Future<Output = Result> + Send;

    fn create(&self, id: &str) -> impl Future<Output = Result> + Send;
}

impl<P: Provider> Native for Shop<P> {
    #[once(key = "mail:<id>", recover = self.find(id), settle = "20s", idempotent = "24h", skip(self))]
    async fn send(&self, id: &str) -> Result {
        Ok(self.provider.charge())
    }

    #[once(key = "user:<id>", idempotent = "24h", skip(self))]
    fn create(&self, id: &str) -> impl Future<Output = Result> + Send {
        self.send(id)
    }
}

fn send<T: Send>(_: T) {}

fn main() {
    let (id, mut connection) = (String::new(), Connection(1));
    let mut shop = Shop { locks: LockManager::in_memory(), provider: Connection(1) };
    send(with_a_connection(&mut connection, &id, &[1]));
    send(with_a_lifetime(Cursor(&mut connection), 1));
    send(with_trait_objects(&connection, Box::new(Connection(1)), 1));
    send(with_a_generic_reference(&connection, 1));
    send(with_an_executor(&mut connection, 1));
    send(with_generic_values(1, &id, id.as_str()));
    send(with_a_generic_result::<u64>(1));
    drop(without_send(&id));
    send(stacked(&id, &id));
    send(shop.shared(&id, 1));
    send(shop.exclusive(&id, 1));
    send(shop.boxed(&id));
    send(shop.pay(&mut connection, &id, 1));
    send(shop.refund(&id));
    send(shop.send(&id));
    send(shop.create(&id));
}
