//! What etcd, ZooKeeper and Kubernetes have in common: small nodes with a version, and
//! compare-and-set.
//!
//! Each caller of a key writes one node, and the store orders them by creation. `rules` says which
//! of them may hold the lock. A new node comes last, so it never changes the answer for an earlier
//! one. That is also how `etcdctl lock` and Curator decide.
//!
//! A node ends when its caller removes it, when the server ends its lease or session, or by
//! eviction: whoever has seen the same revision of a node for its ttl may delete that revision.

// Each store uses a part of this.
#![cfg_attr(
    not(all(feature = "etcd", feature = "zookeeper", feature = "kubernetes")),
    allow(dead_code, unused_imports)
)]

mod store;
mod acquire;
mod attempt;
mod wait;
mod held;
mod fencing;
mod operator;
mod registry;
mod expiry;
mod rules;
mod service;
mod entry;

pub(super) use self::entry::{Entry, EntryState};
pub(super) use self::fencing::{Base, StoredBase};
pub(super) use self::service::{Container, First, Listed, Node, Page, Service, View, bare_lock};
pub(super) use self::store::CoordinatedStore;
