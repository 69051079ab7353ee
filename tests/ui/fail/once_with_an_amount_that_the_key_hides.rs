use distlock::{LockError, once};

struct Refund {
    order: u64,
    cents: u64,
}

impl std::fmt::Display for Refund {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.order.fmt(f)
    }
}

#[once(key = "refund:<refund>", idempotent = "24h")]
async fn pay_back(refund: Refund) -> Result<u64, LockError> {
    Ok(refund.cents)
}

fn main() {}
