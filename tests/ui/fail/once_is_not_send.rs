use distlock::{LockError, once};

#[once(key = "order:<id>", idempotent = "24h")]
async fn pay(id: u64) -> Result<u64, LockError> {
    let receipt = std::rc::Rc::new(id);
    std::future::ready(()).await;
    Ok(*receipt)
}

fn main() {}
