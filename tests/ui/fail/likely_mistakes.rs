// The mistakes are warnings. Only this line makes them fail.
#![deny(deprecated)]
#![allow(unused_variables)]

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use distlock::{LockError, distributed_lock, once};

async fn find_charge(id: u64) -> Result<Option<u64>, LockError> {
    Ok(Some(id))
}

#[once(key = "order:<id>:<request_id>", idempotent = "24h")]
async fn has_a_request_id_in_its_key(id: u64, request_id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[once(key = "order:<id>", definite = _, idempotent = "24h")]
async fn trusts_every_error(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[once(key = "order:<id>", recover = find_charge(id), settle = "20ms", idempotent = "24h")]
async fn settles_at_once(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

struct Order {
    id: u64,
    cents: u64,
}

impl std::fmt::Display for Order {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.id.fmt(f)
    }
}

#[once(key = "order:<order>", idempotent = "24h")]
async fn has_a_part_in_its_key(order: Order) -> Result<u64, LockError> {
    Ok(order.id)
}

#[once(key = "order:<id>", idempotent = "24h")]
async fn compares_a_request_id(id: u64, cents: u64, request_id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[distributed_lock(key = "order:<id>", idempotent = "24h", fingerprint = (cents, now))]
async fn compares_the_time(id: u64, cents: u64, now: u64) -> Result<u64, LockError> {
    Ok(id)
}

// The others state their intent.

impl Order {
    #[once(key = "order:<self.id>", fingerprint = self.cents, idempotent = "24h")]
    async fn compares_its_amount(self) -> Result<u64, LockError> {
        Ok(self.cents)
    }

    #[once(key = "order:<id>", skip(self), idempotent = "24h")]
    async fn is_a_handle(self, id: u64) -> Result<u64, LockError> {
        Ok(id)
    }

    #[once(key = "order:<id>", idempotent = "24h", skip(self))]
    async fn is_a_service(self: Arc<Self>, id: u64) -> Result<u64, LockError> {
        Ok(id)
    }
}

type OrderId = Order;

#[once(key = "order:<id>:<whole>", skip(whole), idempotent = "24h")]
async fn has_ids_in_its_key(id: OrderId, whole: Order) -> Result<u64, LockError> {
    Ok(id.id)
}

#[once(key = "order:<order>:refund:<refund_request_id>", idempotent = "24h")]
async fn has_the_id_of_a_refund(order: u64, refund_request_id: u64) -> Result<u64, LockError> {
    Ok(order)
}

#[distributed_lock(key = "order:<id>", idempotent = "24h", skip(request_id, log))]
async fn skips(id: u64, request_id: u64, _unused: u64, log: &mut String) -> Result<bool, LockError> {
    Ok(true)
}

#[once(key = "report:<now>", definite = _ if true, recover = find_charge(now), settle = Duration::ZERO, idempotent = "24h")]
async fn means_it(now: u64) -> Result<u64, LockError> {
    Ok(now)
}

#[distributed_lock(key = "order:<id>:{SystemTime::now():?}", or_else = |_| false)]
async fn saves_nothing(id: u64, cents: u64) -> bool {
    false
}

struct Clock;

impl Clock {
    fn now() -> Clock {
        Clock
    }

    fn date(self) -> u32 {
        1
    }
}

#[once(key = "digest:<request_id>:{Clock::now().date()}", idempotent = "24h")]
async fn daily(request_id: u64) -> Result<u64, LockError> {
    Ok(request_id)
}

#[once(key = format!("order:{id}:{request_id}"), idempotent = "24h")]
async fn has_a_request_id_in_its_key_expression(id: u64, request_id: u64) -> Result<u64, LockError> {
    Ok(id)
}

fn main() {}
