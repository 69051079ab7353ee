//! Backward compatibility tests, written the way a user of release `00f7c5b` would write them. They
//! use only that release's API and `check_backend`, and must keep passing unchanged.

#![allow(deprecated)]

mod map;
mod wrapper;
mod locking;
mod faults;
mod direct;

use std::sync::Arc;
use std::time::Duration;

use distlock::backend::{Backend, MemoryBackend};
use distlock::test_util::TestBackend;
use distlock::{LockManager, conformance};
#[allow(unused_imports, reason = "these modules have no items")]
use distlock::{observability, topologies};
use harness::server::Server;

use self::map::Map;
use self::wrapper::Wrapper;

/// A duration that is longer than any test.
const HOUR: Duration = Duration::from_secs(3_600);

async fn manager(backend: impl Backend) -> LockManager {
    LockManager::builder()
        .backend(backend)
        .owner("anna")
        .ttl(HOUR)
        .build()
        .await
        .unwrap()
}

#[tokio::test]
#[ignore = "races a clock"]
async fn memory_backend_passes_the_backend_contract_checks() {
    conformance::check_backend(Arc::new(MemoryBackend::new())).await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn test_backend_passes_the_backend_contract_checks() {
    conformance::check_backend(Arc::new(TestBackend::default())).await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn custom_backend_without_a_queue_passes_the_backend_contract_checks() {
    conformance::check_backend(Arc::new(Map {
        fresh_values: true,
        ..Map::default()
    }))
    .await;
}

#[tokio::test]
#[should_panic(expected = "grant")]
#[ignore = "races a clock"]
async fn backend_without_mutual_exclusion_fails_the_backend_contract_checks() {
    conformance::check_backend(Arc::new(Map {
        fresh_values: true,
        overwrites: true,
        ..Map::default()
    }))
    .await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn backend_returned_by_a_manager_passes_the_backend_contract_checks() {
    conformance::check_backend(LockManager::in_memory().backend()).await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn wrapped_redis_backend_passes_the_backend_contract_checks() {
    let server = Server::start().await;
    let redis = LockManager::connect(&server.url()).await.unwrap().backend();
    conformance::check_backend(Wrapper::around(redis)).await;
}
