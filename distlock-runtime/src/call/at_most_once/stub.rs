//! Replaces `at_most_once.rs` when the `idempotent` feature is disabled, so that the code for a
//! call's steps is the same with and without marks.
//!
//! Every constructor returns `None`, and no value of these types can exist.

#![allow(
    clippy::unused_async,
    reason = "the signatures are those of the real types"
)]

use std::sync::Arc;

use crate::LockError;
use crate::call::engine::Engine;
use crate::lease::{Lease, TokenGuard};
use crate::request::{Acquisition, Request, ResultMark};
use crate::store::{MarkChange, MarkQuery, StoreError};

pub(crate) struct MarkedAttempt(!);

impl MarkedAttempt {
    pub(crate) fn begin(
        _: &Arc<Engine>,
        _: &Lease,
        _: Option<Box<FirstWrite>>,
    ) -> Option<Arc<MarkedAttempt>> {
        None
    }

    pub(crate) fn returned_result(&self) -> ResultMark {
        match self.0 {}
    }

    pub(crate) fn returned_in_transaction(&self) {
        match self.0 {}
    }

    pub(crate) fn returned_no_result(&self) {
        match self.0 {}
    }

    pub(crate) async fn accepts_replay(&self, _: &str) -> bool {
        match self.0 {}
    }

    pub(crate) fn blocks_release(&self) -> bool {
        match self.0 {}
    }

    pub(crate) fn work_ended(&self) {
        match self.0 {}
    }

    pub(crate) async fn close(&self) -> Result<(), StoreError> {
        match self.0 {}
    }

    pub(crate) fn close_in_background(&self, _: impl Send + 'static) {
        match self.0 {}
    }
}

pub(crate) struct FirstWrite {
    pub(crate) change: Arc<MarkChange>,
    never: !,
}

impl FirstWrite {
    pub(crate) fn of(_: &Engine, _: &Acquisition) -> Option<Box<FirstWrite>> {
        None
    }

    pub(crate) fn undo(&self, _: Arc<Engine>, _: TokenGuard) {
        match self.never {}
    }
}

pub(crate) struct DoubtCheck(!);

impl DoubtCheck {
    pub(crate) fn query(_: &Engine, _: &Request) -> Option<Box<MarkQuery>> {
        None
    }

    pub(crate) fn of(_: &Arc<Engine>, _: &Lease) -> Option<DoubtCheck> {
        None
    }

    pub(crate) async fn run(self) -> Result<(), LockError> {
        match self.0 {}
    }
}

pub(crate) struct UnreadableResult {
    pub(crate) engine: Arc<Engine>,
    never: !,
}

impl UnreadableResult {
    pub(crate) fn of(_: &str, _: &Acquisition) -> Option<UnreadableResult> {
        None
    }

    pub(crate) fn plain_lock(&self) -> Acquisition {
        match self.never {}
    }

    pub(crate) async fn describe_to(&self, _: &Lease) {
        match self.never {}
    }
}
