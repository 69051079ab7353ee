use std::pin::Pin;

type Task = Pin<Box<dyn Future<Output = ()>>>;

#[distlock::distributed_lock(key = "k", blocking, or_else = |_| Box::pin(async {}))]
fn start() -> Task {
    Box::pin(async {})
}

struct FuturesPosition;

#[distlock::distributed_lock(key = "k", blocking)]
fn position() -> Result<FuturesPosition, distlock::LockError> {
    Ok(FuturesPosition)
}

fn main() {}
