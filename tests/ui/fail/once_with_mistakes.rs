use distlock::{LockError, once};

struct Shop;

impl Shop {
    #[once(key = "order:<id>", on_drop = finish, idempotent = "24h")]
    async fn borrows(&self, id: u64) -> Result<u64, LockError> {
        Ok(id)
    }
}

#[once(key = "order:<id>", permits = 2, idempotent = "24h")]
async fn shared(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

#[once(key = "order:<id>", skip(cent), idempotent = "24h")]
async fn skips_no_parameter(id: u64, cents: u64) -> Result<u64, LockError> {
    Ok(id + cents)
}

#[once(key = "order:<id>", fingerprint = cents, skip(cents), idempotent = "24h")]
async fn skips_its_fingerprint(id: u64, cents: u64) -> Result<u64, LockError> {
    Ok(id + cents)
}

#[once(key = "order:<id>", skip = cents, idempotent = "24h")]
async fn skips_without_parentheses(id: u64, cents: u64) -> Result<u64, LockError> {
    Ok(id + cents)
}

fn main() {}
