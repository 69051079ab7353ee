//! The local FIFO queues: the callers of this process that wait for the same key.
//!
//! Only the caller at the front sends requests to the store. When it has finished, it may hand its
//! lock over to the next caller without a request. `local.rs` has the queue, and `store_wait.rs`
//! the front's place in the store's own queue. `call/acquire/wait.rs` drives both.

mod local;
mod store_wait;

pub(crate) use self::local::{
    Front, HandOver, HandOvers, LocalQueue, LocalQueues, LocalWaiter, MAX_SILENCE, PassedLock,
};
pub(crate) use self::store_wait::StoreWait;
