//! Local FIFO queues for the callers in this process that are waiting for the same key.
//!
//! Only the caller at the front sends requests to the store. When it finishes, it may hand its lock
//! over to the next caller without contacting the store. `local.rs` implements the queue, and
//! `store_wait.rs` tracks the front caller's place in the store's own queue. `call/acquire/wait.rs`
//! drives both. `prefetch.rs` lists the calls with several keys, which acquire their other locks
//! shortly before their turn.

mod local;
mod prefetch;
mod store_wait;

pub(crate) use self::local::{
    Front, HandOver, HandOvers, LocalQueue, LocalQueues, LocalWaiter, MAX_SILENCE,
};
pub(crate) use self::prefetch::{Prefetch, Upcoming};
pub(crate) use self::store_wait::StoreWait;
