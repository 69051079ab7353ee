// The mistake is a warning. Only this line makes it fail.
#![deny(deprecated)]

use tracing::instrument as traced;

#[distlock::distributed_lock(key = "order:<id>", on_drop = finish)]
#[traced]
async fn pay(id: u64, _: String) -> Result<u64, distlock::LockError> {
    Ok(id)
}

fn main() {}
