//! Sample user code that keeps a 128 KB buffer alive while it makes an HTTP request.

use std::hint::black_box;

pub(crate) use super::reqwest::{Error, Reply};

pub(crate) const BYTES: usize = 128 << 10;

pub(crate) async fn work(api: String) -> Result<Reply, Error> {
    let buffer = [0_u8; BYTES];
    let reply = super::reqwest::work(api).await;
    black_box(&buffer);
    reply
}
