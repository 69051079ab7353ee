//! Networking code shared by the stores: URLs, credentials, TLS, connecting and reconnecting.

// Each store uses only part of this module.
#![cfg_attr(
    not(all(
        feature = "postgres",
        feature = "etcd",
        feature = "zookeeper",
        feature = "kubernetes"
    )),
    allow(dead_code, unused_imports)
)]

#[cfg(any(feature = "etcd", feature = "kubernetes"))]
pub(super) mod http2;
pub(super) mod link;
pub(super) mod reconnect;
pub(super) mod silence;
pub(super) mod target;
pub(super) mod dial;
pub(super) mod names;
pub(super) mod ports;
pub(super) mod tls;
pub(super) mod certificates;
pub(super) mod credentials;
pub(super) mod url;
