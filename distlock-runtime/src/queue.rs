//! The callers of this process that want the same lock, in the order in which they came.
//!
//! Only the one at the front asks the store. When it has finished, it hands its lock over to the
//! next one, without a request.

mod local;
mod store_wait;

pub(crate) use self::local::{
    Front, HandOver, HandOvers, LocalQueue, LocalQueues, LocalWaiter, MAX_SILENCE, PassedLock,
};
pub(crate) use self::store_wait::StoreWait;
