//! Tests that an older import can't write to the database once a newer import has written to it.
//! This applies even to rows that the newer import hasn't touched.
#![allow(dead_code, reason = "`long_task.rs` tests the handler")]

use crate::replica::{pool, run};
use crate::scenario::{Call, Scenario};

sample!("run-a-long-task-in-the-background-1");

type AppError = anyhow::Error;

scenarios! {
    recipe: imports(call!(import(7, oneshot::channel().0))), on redis and postgres, broken by [];

    flawed_fence_in_each_row: imports(call!(fence_each_row())), on redis, broken by [Pause, LostWrites, TwoStores];
}

const fn imports(import: Call) -> Scenario {
    Scenario {
        setup: &[
            tables!("save-each-batch"),
            tables!("fencing-tokens"),
            include_str!("writes.sql"),
            "ALTER TABLE products ADD fence BIGINT",
            "CREATE TRIGGER record AFTER INSERT OR UPDATE ON products FOR EACH ROW EXECUTE FUNCTION record()",
        ],
        holder: import,
        rival: import,
        retry: None,
        state: "SELECT replica, rows, is_finished FROM writes, imports ORDER BY number DESC LIMIT 1",
        expected: "rival 1 t",
        finishes_on_drop: true,
        rival_stops_after: None,
    }
}

#[distributed_lock(key = "import:7", on_drop = finish, fencing_token = token)]
async fn fence_each_row() -> anyhow::Result<()> {
    let sql = "INSERT INTO products VALUES (7, $1, 10, $2)
               ON CONFLICT (shop, sku) DO UPDATE SET fence = $2 WHERE products.fence <= $2";
    sqlx::query(sql)
        .bind(source::sku())
        .bind(i64::from(token))
        .execute(&pool())
        .await?;
    run("INSERT INTO imports VALUES (7, 1, true) ON CONFLICT DO NOTHING").await
}

mod database {
    use super::{Lease, Progress, pool};
    use crate::begin_fenced;

    sample!("save-each-batch-1");
}

mod source {
    #[allow(clippy::unused_async, reason = "the recipe awaits it")]
    pub(super) async fn batch_after(
        _shop: u64,
        rows: usize,
    ) -> anyhow::Result<Option<Vec<(String, i64)>>> {
        Ok((rows == 0).then(|| vec![(sku(), 10)]))
    }

    /// Returns a product ID that is unique to this process, so that each process imports a
    /// different product.
    pub(super) fn sku() -> String {
        std::process::id().to_string()
    }
}
