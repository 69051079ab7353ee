//! The renewals of a pool that wait for a connection.

use std::collections::HashSet;

use tokio::sync::oneshot;

use crate::gauge::Gauge;
use crate::store::StoreError;
use crate::sync::Mutex;

/// The places of the renewed locks, counted from 1, and the negative places of the revoked ones.
pub(super) type Places = Result<HashSet<i64>, StoreError>;

#[derive(Default)]
pub(super) struct Renewals {
    pub(super) waiting: Mutex<Vec<(Renewal, oneshot::Sender<Places>)>>,
    pub(super) in_flight: Gauge,
}

#[derive(Clone, Default)]
pub(super) struct Renewal {
    pub(super) keys: Vec<String>,
    pub(super) tokens: Vec<String>,
    pub(super) ttls: Vec<i64>,
    pub(super) has_shared_locks: bool,
}
