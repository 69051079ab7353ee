// Items that are used by the functions in the editor tests.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use distlock::{LockError, LockManager, distributed_lock, once, scheduled};

const CONSTANT_WAIT: Duration = Duration::from_secs(1);

#[derive(Clone)]
struct Order {
    number: u64,
    cents: u64,
}

enum PayError {
    Declined,
    Lock(LockError),
}

impl PayError {
    fn is_declined(&self) -> bool {
        matches!(self, PayError::Declined)
    }
}

impl From<LockError> for PayError {
    fn from(error: LockError) -> Self {
        PayError::Lock(error)
    }
}

struct Shop {
    locks: LockManager,
}

#[async_trait::async_trait]
trait Refunds {
    async fn refund(&self, order: Order) -> Result<u64, PayError>;
}

async fn find_charge(number: u64) -> Result<Option<u64>, PayError> {
    Ok(Some(number))
}
