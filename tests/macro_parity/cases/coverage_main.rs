// Calls each function in `shapes.rs`. If this program is given a command-line argument, it also
// runs each function's `large` branch.

mod shapes;

use std::sync::Arc;
use std::time::Duration;

use distlock::{LockError, LockManager};
use shapes::*;
use tokio::sync::Notify;

const WAIT: Duration = Duration::from_secs(1);

static RAN: Notify = Notify::const_new();

#[tokio::main]
async fn main() {
    LockManager::in_memory().install().unwrap();

    call_all(1, false).await.unwrap();
    if std::env::args().len() > 1 {
        call_all(2, true).await.unwrap();
    }
}

async fn call_all(id: u64, large: bool) -> Paid {
    locked(id, large).await?;
    paid_once(id, large).await?;
    awaiting(id, large).await?;
    one_expression(id, large).await?;
    with_pattern((id, large)).await?;
    opaque(id, large).await?;
    boxed(id, large).await?;
    tracked(id, large).await?;
    stacked(id, large).await?;
    with_or_else(id, large).await?;
    with_recover(id, large).await?;
    from_macro(id, large).await?;
    through_macro(id, large).await?;

    Shop.method(id, large).await?;
    Shop.borrowing(id, &large).await?;
    Shop.native(id, large).await?;
    Shop.boxing(id, large).await?;

    run_once(job(id, large)).await;
    run_once(Arc::new(Shop).method_job(id, large)).await;

    let synchronous = move || {
        blocking(id, large)?;
        blocking_once(id, large)?;
        stacked_blocking(id, large)
    };
    tokio::task::spawn_blocking(synchronous).await.unwrap()
}

async fn run_once(job: impl Future<Output = ()>) {
    let locks = LockManager::in_memory();
    let stop = async {
        RAN.notified().await;
        locks.shutdown(Duration::from_secs(60)).await
    };
    tokio::join!(locks.scope(job), stop);
}

async fn find_charge(_: u64) -> Result<Option<u64>, LockError> {
    Ok(None)
}
