//! Networking code shared by the stores: URLs, credentials, TLS, connecting and reconnecting.
//!
//! When a store connects, it tries every address of every host in its URL. If its certificate files
//! become unusable, it logs a warning and keeps using the previous certificates.
//!
//! # DNS changes
//!
//! Host names are resolved every 5 s (4 s with MySQL). If a name no longer points to the address in
//! use, the store switches only if it can log in to the new server and that server accepts writes.
//! Otherwise, it keeps its connection and logs a warning. No locks are lost if the resolver fails,
//! if a name alternates between a primary and a replica, or if DNS rotates among the addresses of
//! one server or cluster.
//!
//! A store that loses all of its connections reconnects only to the addresses that the name
//! currently points to. On MySQL, it can also reconnect to its previous address, provided that the
//! same server still answers there.
//!
//! # Checks when connecting
//!
//! If the server doesn't allow one of the checks, the store logs a warning, and `doctor` reports
//! that check as `unknown`. A permission that is revoked later goes unnoticed until a request needs
//! it. Connecting succeeds even if the store is full, so that retries still receive their saved
//! results and `forget` can free up space.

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
