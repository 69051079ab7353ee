use distlock::{LockError, once};

trait Provider: Send + Sync {
    fn charge(&self) -> u64;
}

#[once(key = "order:<id>", skip(provider), idempotent = "24h")]
async fn pay<P: Provider>(provider: P, id: u64) -> Result<u64, LockError> {
    Ok(provider.charge())
}

fn main() {}
