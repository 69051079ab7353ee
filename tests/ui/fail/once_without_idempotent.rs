use distlock::{LockError, once};

#[once(key = "invoice:<order>", lease = lease)]
async fn send_invoice(order: u64) -> Result<(), LockError> {
    lease.ensure_held()
}

fn main() {
    drop(send_invoice(1));
}
