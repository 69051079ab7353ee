use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "order:<id>", on_drop = finish)]
async fn pay(id: std::rc::Rc<u64>) -> Result<u64, LockError> {
    Ok(*id)
}

fn main() {}
