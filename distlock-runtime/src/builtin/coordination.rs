//! The lock algorithm shared by etcd, ZooKeeper and Kubernetes.
//!
//! The algorithm needs only small versioned records and compare-and-swap, which each server
//! provides through the [`Service`] trait.
//!
//! # Data
//!
//! A caller that wants to lock a key writes one [`Node`], which is an etcd key, a znode, or the
//! holder of a Lease. The node contains an [`Entry`] with the caller's token, mode and ttl.
//!
//! A key's nodes form a FIFO queue in the order in which they were created, just as they do in
//! `etcdctl lock` and Curator. The nodes at the front are *admitted*, which means that they may
//! hold the lock: one writer, several readers, or the holders of a semaphore's permits (see
//! `rules`). A Kubernetes Lease has at most one node, so it has no queue.
//!
//! A node exists until its caller removes it, the server expires its etcd lease or ZooKeeper
//! session, or another caller evicts it.
//!
//! # Invariants
//!
//! - A new node joins the back of the queue, and only earlier nodes determine whether a node is
//!   admitted. An admitted node therefore stays admitted, which guarantees mutual exclusion.
//! - Every update or removal of a node is a compare-and-swap on its version. A late renewal can't
//!   bring a node back, and an eviction fails if the holder has renewed in the meantime.
//! - A lock is granted only after the server has confirmed a write to the caller's own node,
//!   because a read may be stale.
//! - A holder's node is evicted only after its version has stayed the same for its whole ttl (see
//!   `expiry`). By then, the holder's own lease has expired.
//! - `registry` records every node that this store may have created, even if the reply was lost or
//!   the call was cancelled. A release or the background task removes those nodes.
//!
//! # Steps
//!
//! 1. `attempt` creates a node for one key and checks the nodes ahead of it. `acquire` does this
//!    for all of a call's keys, and `fencing` adds a fencing token.
//! 2. If the lock isn't available, `wait` keeps the caller's node in the queue and repeats the
//!    attempt when a watch event arrives.
//! 3. `held` renews a lock by rewriting its node, and releases it by removing the node. Either
//!    request can save a result in the same atomic step.
//!
//! `store` combines these parts to implement `Store`, and `operator` lists and revokes locks.

// Each store uses only part of this module.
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
pub(super) use self::service::{
    Container, First, Listed, Node, Page, Replaced, Service, View, bare_lock,
};
pub(super) use self::store::{CoordinatedStore, repeat_if_interrupted};
