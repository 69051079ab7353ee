// One function for each rule. No lint level silences these errors.
#![allow(deprecated, unused_variables)]

use std::collections::HashSet;
use std::time::SystemTime;

use distlock::{LockError, distributed_lock, once, scheduled};

struct Transaction<'a>(&'a str);

struct RefundRequest {
    order: u64,
    cents: u64,
}

#[distributed_lock(key = "refund:<order>", idempotent = "24h")]
async fn ignores_a_parameter(order: u64, cents: u64) -> Result<u64, LockError> {
    Ok(cents)
}

#[distributed_lock(key = "refund:<request.order>", idempotent = "24h", fingerprint = tip)]
async fn ignores_a_field(request: RefundRequest, tip: u64) -> Result<u64, LockError> {
    Ok(request.cents)
}

impl RefundRequest {
    #[once(key = "refund:<self.order>", idempotent = "24h")]
    async fn ignores_itself(&self) -> Result<u64, LockError> {
        Ok(self.cents)
    }
}

#[once(key = "order:<id>", idempotent = "24h", or_else = |_| false)]
async fn saves_its_failure(id: u64) -> bool {
    false
}

#[distributed_lock(key = "order:<id>", idempotent = "24h", skip(transaction))]
async fn survives_a_rollback(transaction: &mut Transaction<'_>, id: u64) -> Result<u64, LockError> {
    Ok(id)
}

async fn find(transaction: &Transaction<'_>) -> Result<Option<u64>, LockError> {
    Ok(None)
}

#[once(key = "order:<id>", idempotent = "24h", skip(tx), lease = lease, recover = find(tx), settle = "1m")]
async fn recovers_without_its_lease(tx: &Transaction<'_>, id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[distributed_lock(key = "order:<id>")]
async fn releases_too_early(transaction: &mut Transaction<'_>, id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[once(key = "report", idempotent = "24h")]
#[scheduled(key = "job", every = "1h")]
async fn is_replayed() -> Result<(), LockError> {
    Ok(())
}

#[once(keys = &ids, idempotent = "24h")]
async fn has_any_first_key(ids: HashSet<u64>) -> Result<(), LockError> {
    Ok(())
}

#[once(key = "batch:{ids:?}", idempotent = "24h")]
async fn has_a_set_in_its_key(ids: HashSet<u64>) -> Result<(), LockError> {
    Ok(())
}

#[once(key = format!("order:{id}:{:?}", SystemTime::now()), idempotent = "24h")]
async fn has_the_time_in_its_key(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[once(key = "order:<id>:{SystemTime::now():?}", idempotent = "24h")]
async fn has_the_time_in_its_template(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[distributed_lock(key = "order:<id>", retry = 3, wait = "5s")]
async fn gives_up_early(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

fn main() {}
