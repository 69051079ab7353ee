//! Tests functions that return the never type, alone and inside a `Result`.
#![deny(warnings)]
#![forbid(unsafe_code)]

use std::future::pending;

use distlock::{LockError, distributed_lock};

#[distributed_lock(key = "queue:<id>")]
async fn consume(id: u64) -> Result<!, LockError> {
    loop {
        pending::<()>().await;
    }
}

#[distributed_lock(key = "queue:<id>", or_else = |_| std::process::abort())]
async fn consume_or_abort(id: u64) -> ! {
    loop {
        pending::<()>().await;
    }
}

fn send<T: Send>(_: T) {}

fn main() {
    send(consume(1));
    send(consume_or_abort(2));
}
