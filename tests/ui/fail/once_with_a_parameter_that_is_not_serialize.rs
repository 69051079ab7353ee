use std::sync::Arc;

use distlock::{LockError, once};

struct Database;

#[once(key = "order:<id>", idempotent = "24h")]
async fn pay(database: Arc<Database>, id: u64, cents: u64) -> Result<u64, LockError> {
    Ok(cents)
}

fn main() {}
