// The mistakes are warnings. Only this line makes them fail.
#![deny(deprecated)]
#![allow(unused_variables)]

use std::time::{Duration, SystemTime};

use distlock::{LockError, distributed_lock, once};

struct Path<T>(T);

async fn find_charge(id: u64) -> Result<Option<u64>, LockError> {
    Ok(Some(id))
}

#[distributed_lock(key = "order:<id>", idempotent = "24h", fingerprint = cents)]
async fn ignores(id: u64, cents: u64, currency: &str, Path((user, _)): Path<(u32, u32)>, clock: SystemTime) -> Result<u64, LockError> {
    Ok(id)
}

#[once(key = format!("order:{id}:{:?}", SystemTime::now()))]
async fn has_the_time_in_its_key(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[once(key = "order:<id>:{SystemTime::now():?}")]
async fn has_the_time_in_its_template(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[once(key = "order:<id>:<request_id>")]
async fn has_a_request_id_in_its_key(id: u64, request_id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[once(key = "order:<id>", definite = _)]
async fn trusts_every_error(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[once(key = "order:<id>", recover = find_charge(id), settle = "20ms")]
async fn settles_at_once(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[once(key = "order:<id>", or_else = |_| false)]
async fn saves_its_failure(id: u64) -> bool {
    false
}

// The others state their intent.

#[distributed_lock(key = "order:<id>", idempotent = "24h", skip(request_id))]
async fn skips(id: u64, request_id: u64, _unused: u64, log: &mut String) -> Result<bool, LockError> {
    Ok(true)
}

#[distributed_lock(key = "order:<id>", idempotent = "24h", fingerprint = ())]
async fn compares_nothing(id: u64, cents: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[once(key = "report:<now>", definite = _ if true, recover = find_charge(now), settle = Duration::ZERO)]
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

#[once(key = "digest:<request_id>:{Clock::now().date()}")]
async fn daily(request_id: u64) -> Result<u64, LockError> {
    Ok(request_id)
}

fn main() {}
