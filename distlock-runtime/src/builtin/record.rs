//! Builds a store on top of any database that provides compare-and-swap and a clock.
//!
//! The state of each key is a single record. You implement [`Backend`], which stores records and
//! doesn't need to know anything about locks. [`RecordStore`] then provides every feature except
//! transactions: FIFO waiting, locks on several keys, readers, permits, fencing tokens, saved
//! results, jobs, `status`, `list` and `revoke`. The built-in file and MySQL stores work this way.
//!
//! ```
//! use std::collections::HashMap;
//! use std::sync::{Arc, Mutex};
//! use std::time::{Duration, UNIX_EPOCH};
//!
//! use distlock::record::{Backend, Change, Found, RecordStore, Search};
//! use distlock::store::StoreError;
//!
//! #[derive(Debug, Default)]
//! struct Map(Mutex<HashMap<String, Arc<Change>>>);
//!
//! fn now() -> u64 {
//!     UNIX_EPOCH.elapsed().unwrap().as_micros().try_into().unwrap()
//! }
//!
//! impl Backend for Map {
//!     // In a database, use a random number that each write replaces.
//!     type Version = Arc<Change>;
//!     type Cursor = ();
//!
//!     async fn get(&self, key: &str) -> Result<Found<Arc<Change>>, StoreError> {
//!         let now = now();
//!         let row = self.0.lock().unwrap().get(key).cloned();
//!         Ok(Found { now, record: row.map(|row| (row.record.clone().unwrap(), row)) })
//!     }
//!
//!     async fn put_if(
//!         &self,
//!         key: &str,
//!         old: Option<Arc<Change>>,
//!         change: Change,
//!     ) -> Result<bool, StoreError> {
//!         let mut rows = self.0.lock().unwrap();
//!         if rows.get(key).map(Arc::as_ptr) != old.as_ref().map(Arc::as_ptr) {
//!             return Ok(false);
//!         }
//!         match change.record {
//!             Some(_) => rows.insert(key.into(), Arc::new(change)),
//!             None => rows.remove(key),
//!         };
//!         Ok(true)
//!     }
//!
//!     async fn keys(
//!         &self,
//!         search: Search,
//!         _: Option<()>,
//!     ) -> Result<(Vec<String>, Option<()>), StoreError> {
//!         let rows = self.0.lock().unwrap();
//!         let found = rows.iter().filter(|(_, row)| match search {
//!             Search::Held => row.held_until > now(),
//!             Search::Expired => row.expires <= now(),
//!         });
//!         Ok((found.map(|(key, _)| key.clone()).collect(), None))
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), distlock::LockError> {
//! let store = RecordStore::new(Map::default(), Duration::from_secs(3))?;
//! distlock::conformance::check(Arc::new(store)).await;
//! # Ok(()) }
//! ```

// Implements every lock feature on top of a key-value store with compare-and-swap (CAS).
//
// The whole state of a key (holders, waiters, saved result, last fencing token) is one *record*.
// Each request is a *step*: it reads the record, applies a rule, and writes the record back by
// CAS.
//
// - `rules` defines the record and the lock algorithm, as pure functions. The memory store applies
//   the same rules under a mutex.
// - `format` converts a record to and from text.
// - `backend` defines the trait for the underlying key-value store, which is unaware of locks.
// - `order` runs the steps for each key one at a time.
// - `step` is the read-modify-write loop.
// - `store` implements `Store` in terms of steps, and deletes expired records.

pub(super) mod rules;
pub(super) mod format;
pub(super) mod backend;
mod order;
mod step;
#[cfg(test)]
mod tests;
pub(super) mod store;
#[cfg(fuzzing)]
pub(super) mod fuzz;

pub use self::backend::{Backend, Change, Found, Search};
pub use self::store::RecordStore;
