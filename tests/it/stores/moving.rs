//! Follows the manual's advice on moving to another store in two deployments.

use distlock::{LockError, LockManager, distributed_lock};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::calls::Body;
use crate::fixture::Fixture;

#[distributed_lock(key = "import", global, manager = old)]
async fn before(old: &LockManager, body: Body) -> Result<(), LockError> {
    body.future(Ok(())).await
}

#[distributed_lock(key = "import", global, manager = old)]
#[distributed_lock(key = "import", global, manager = new)]
async fn between(old: &LockManager, new: &LockManager, body: Body) -> Result<(), LockError> {
    body.future(Ok(())).await
}

#[distributed_lock(key = "import", global, manager = new)]
async fn after(new: &LockManager, body: Body) -> Result<(), LockError> {
    body.future(Ok(())).await
}

#[tokio::test]
async fn each_deployment_excludes_its_neighbours() {
    let (old, new) = (Fixture::redis().await, Fixture::postgres().await);
    let call = |deployment: u32, body: Body| -> BoxFuture<'_, _> {
        match deployment {
            0 => before(&old.locks, body).boxed(),
            1 => between(&old.locks, &new.locks, body).boxed(),
            _ => after(&new.locks, body).boxed(),
        }
    };

    for (holder, rival) in [(0, 1), (1, 0), (1, 2), (2, 1)] {
        let body = Body::default();
        let try_meanwhile = async {
            body.until_running().await;
            let finished = Body::default();
            finished.finish();
            let outcome = call(rival, finished).await;
            body.finish();
            outcome
        };

        let (held, refused) = tokio::join!(call(holder, body.clone()), try_meanwhile);
        held.unwrap();
        assert!(
            refused.is_err_and(|error| error.is_busy()),
            "{holder}, {rival}"
        );
        old.until_free("import").await;
    }
}
