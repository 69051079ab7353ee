//! Opens the data that earlier releases have stored, and shares a store with the last release.
//!
//! The tests in `frozen` load the dumps in `tests/fixtures/releases`. The tests in `live` need a
//! build of `tests/writer`, so only `cargo xtask freeze` and `cargo xtask full release` run them.

/// Declares one module for each store, which passes the store's [`Place`] to the given tests.
macro_rules! on_every_store {
    ($($tests:tt)*) => {
        on_store!("redis", redis::Redis, $($tests)*);
        on_store!("redis", file::Files, $($tests)*);
        on_store!("postgres", postgres::Postgres, $($tests)*);
        on_store!("mysql", mysql::Mysql, $($tests)*);
        on_store!("etcd", etcd::Etcd, $($tests)*);
        on_store!("zookeeper", zookeeper::ZooKeeper, $($tests)*);
        on_store!("kubernetes", kubernetes::Kubernetes, $($tests)*);
    };
}

macro_rules! on_store {
    ($feature:literal, $store:ident::$place:ident, $($(#[$attribute:meta])* $test:ident),*) => {
        #[cfg(feature = $feature)]
        mod $store {
            $(#[tokio::test]
            $(#[$attribute])*
            async fn $test() {
                Box::pin(super::$test::<crate::releases::places::$store::$place>()).await;
            })*
        }
    };
}

mod dump;
mod frozen;
mod horizon;
mod live;
mod places;
#[path = "../writer/shop/mod.rs"]
mod shop;

use distlock::LockManagerBuilder;

/// Every result names its author, which shows whether a call has replayed the result or has run.
const AUTHOR: &str = "today's code";

/// The author of the results that `tests/writer` saves.
const RELEASE: &str = "the release";

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/releases");

fn builder(url: impl AsRef<str>) -> LockManagerBuilder {
    crate::fixture::builder(url).ttl(shop::TTL)
}
