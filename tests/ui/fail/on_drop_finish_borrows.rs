use distlock::{LockError, distributed_lock};

struct Shop;

impl Shop {
    #[distributed_lock(key = "order:<id>", on_drop = finish)]
    async fn pay(&self, id: &str) -> Result<usize, LockError> {
        Ok(id.len())
    }
}

fn main() {}
