//! The lock algorithm for etcd, ZooKeeper and Kubernetes. It needs only small versioned records and
//! compare-and-swap, which each server provides through the trait [`Service`].
//!
//! # Data
//!
//! Each caller of a key writes one [`Node`]: an etcd key, a znode, or the holder of a Lease. The
//! node contains an [`Entry`] with the caller's token, mode and ttl. The nodes of a key, in the
//! order of their creation, are its FIFO queue. The nodes at the front hold the lock: one writer,
//! several readers, or the holders of permits (`rules`). `etcdctl lock` and Curator order their
//! nodes in the same way. A Kubernetes Lease has at most one node, and so no queue.
//!
//! A node ends when its caller removes it, when the server ends its etcd lease or ZooKeeper
//! session, or when another caller evicts it.
//!
//! # Invariants
//!
//! - A new node comes last, and only earlier nodes decide whether a node is admitted. So an
//!   admitted node stays admitted, which gives mutual exclusion.
//! - Each update or removal of a node is a compare-and-swap on its version. A late renewal can't
//!   bring a node back, and an eviction fails if the holder has renewed meanwhile.
//! - A grant needs a confirmed write of the caller's own node, because a read may be stale.
//! - Another caller's holding node is evicted only once it has kept one version for its whole ttl
//!   (`expiry`). By then, the holder's own lease has ended.
//! - `registry` has a record of each node that this store may have created, also if the reply was
//!   lost or the call was cancelled. A release or the background task removes those nodes.
//!
//! # Steps
//!
//! 1. `attempt` creates a node for one key, and checks the nodes ahead of it. `acquire` does so for
//!    all keys of a call, and `fencing` adds a fencing token.
//! 2. `wait` keeps a refused caller's node in the queue, and repeats the attempt on a watch event.
//! 3. `held` renews a lock by writing its node again, and releases it by removing the node. Either
//!    request can save a result in the same atomic step.
//!
//! `store` implements `Store` with these parts, and `operator` lists and revokes locks.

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
pub(super) use self::service::{
    Container, First, Listed, Node, Page, Replaced, Service, View, bare_lock,
};
pub(super) use self::store::{CoordinatedStore, repeat_if_interrupted};
