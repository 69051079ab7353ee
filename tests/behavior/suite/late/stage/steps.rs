//! The steps that scenarios are made of.

use distlock::store::Store;
use distlock::{Lease, LockError, LockManager, LockRequest};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use harness::interceptor::History;
use tokio::time::sleep;

use super::{MAX_COMMAND_STANDSTILL, MAX_STANDSTILL, POLL, Payment, Stage, Step, TIMEOUT, connect};
use crate::call::hold;
use crate::context::{TTL, until};
use crate::suite::at_most_once::once;
use crate::suite::late::cases::Shape;
use crate::suite::late::ledger::Ending;

impl Stage<'_> {
    pub(in crate::suite::late) fn rival(&self, key: &str) -> LockRequest {
        self.cx.other.lock(key).wait(TTL)
    }

    /// Runs one of the subject's calls. Returns `None` if the call fails or is cancelled.
    pub(in crate::suite::late) async fn attempt<T>(
        &self,
        call: impl Future<Output = Result<T, LockError>>,
    ) -> Option<T> {
        let may_cancel = self.shape.get().is_none();
        let is_cancelled = |_: &History| self.shape.get() == Some(&Shape::Cancelled);

        self.is_subjects_turn.set(true);
        let outcome = tokio::select! {
            biased;
            () = self.interceptor.until(is_cancelled), if may_cancel => None,
            outcome = Box::pin(call) => Some(outcome),
        };
        self.is_subjects_turn.set(false);

        match &outcome {
            Some(Err(error @ LockError::Lost { .. })) if !self.allows_loss.get() => {
                self.ledger.fail(&format!("a false loss: {error}"));
            }
            // The second error is how a scenario declines a charge.
            Some(Err(LockError::Lost { .. } | LockError::AlreadyInstalled)) => {}
            Some(Err(error)) => *self.unexpected_error.borrow_mut() = Some(error.to_string()),
            _ => {}
        }
        outcome?.ok()
    }

    /// Runs one of the subject's calls, while the rival holds a lock that the call needs. The rival
    /// releases it once the call has been refused a few times, or has been in the queue for a while.
    /// The call must then succeed despite the fault, unless it is cancelled.
    pub(in crate::suite::late) async fn attempt_behind(
        &self,
        blocker: LockRequest,
        call: Step<'_>,
    ) {
        let guard = hold(blocker).await;
        self.ledger.add_holder(guard.lease());

        let is_refused = |history: &History| {
            let has_polled = history.requests.iter().any(|request| request.count >= 3);
            has_polled || history.fault.is_some()
        };
        let key = guard.lease().key().to_owned();
        let is_queued = async || !self.cx.other.status(&key).await.unwrap().waiters.is_empty();

        let release = async {
            tokio::select! {
                () = self.interceptor.until(is_refused) => {}
                // Leave time for a heartbeat, so that it is among the requests.
                () = until("a waiter", is_queued).then(|()| sleep(TIMEOUT)) => {}
            }
            guard.release().await.unwrap();
        };
        let must_succeed = call.inspect(|outcome| {
            if let Err(error) = outcome {
                self.ledger.fail(&format!("the call gave up: {error}"));
            }
        });
        tokio::join!(self.attempt(must_succeed), release);
    }

    /// Runs an operator's command, and allows for its longer timeout.
    pub(in crate::suite::late) async fn command<T>(&self, command: impl Future<Output = T>) -> T {
        self.max_standstill.set(MAX_COMMAND_STANDSTILL);
        let outcome = command.await;
        self.max_standstill.set(MAX_STANDSTILL);
        outcome
    }

    /// Returns a call that does [`Self::work`] under its lock.
    pub(in crate::suite::late) fn hold(&self, request: LockRequest) -> Step<'_> {
        Box::pin(request.run::<_, _, Step<'_>>(Box::pin(self.work().map(|()| Ok(0)))))
    }

    /// Returns an idempotent call for the key `a`.
    pub(in crate::suite::late) fn pay(&self, request: LockRequest) -> Step<'_> {
        self.pay_after(request, Box::pin(self.work()))
    }

    /// Like [`Self::pay`], but the body runs `work` instead of [`Self::work`].
    pub(in crate::suite::late) fn pay_after<'a>(
        &'a self,
        request: LockRequest,
        work: LocalBoxFuture<'a, ()>,
    ) -> Step<'a> {
        self.last_payment.set(Some(Payment::Idempotent));
        let body: Step<'a> = Box::pin(async {
            self.ledger.start_payment(false);
            work.await;
            self.ledger.end_payment(Ending::Succeeds)
        });

        let call = request.idempotent(TTL).name("work").run(body);
        let before = self.ledger.payments();
        Box::pin(call.inspect(move |outcome| self.ledger.check_outcome(outcome, before)))
    }

    /// Returns an at-most-once call for the key `a`.
    pub(in crate::suite::late) fn charge(&self, request: LockRequest, ending: Ending) -> Step<'_> {
        self.last_payment.set(Some(Payment::AtMostOnce));
        let body: Step<'_> = Box::pin(async move {
            self.ledger.start_payment(true);
            self.work().await;
            self.ledger.end_payment(ending)
        });

        let call = once(request).run(body);
        let before = self.ledger.payments();
        Box::pin(call.inspect(move |outcome| self.ledger.check_outcome(outcome, before)))
    }

    /// The usual body of a call, which checks that the call is the only holder.
    pub(in crate::suite::late) async fn work(&self) {
        let lease = self.enter();
        self.check_exclusion(&lease).await;
    }

    /// Records the current call as a holder, and returns its lease.
    pub(in crate::suite::late) fn enter(&self) -> Lease {
        let lease = Lease::current().unwrap();
        self.ledger.add_holder(&lease);
        lease
    }

    /// Delivers a request that was held back for this holder, and then checks that nobody else can
    /// acquire any of the holder's keys.
    pub(in crate::suite::late) async fn check_exclusion(&self, lease: &Lease) {
        match (self.shape.get(), self.is_subjects_turn.get()) {
            (None, _) => return,
            (Some(Shape::Reset), true) | (Some(Shape::TimedOutUntilNextHolder), false) => {
                self.interceptor.deliver().await;
            }
            _ => {}
        }

        for key in lease.keys() {
            // Use another task, so that the attempt isn't nested in the holder's call.
            let intruder = self.cx.locks.lock(key).retry(0).acquire().boxed();
            if tokio::spawn(intruder).await.unwrap().is_ok() && lease.is_held() {
                self.ledger.fail("another caller acquired a held lock");
            }
        }
    }

    /// Clears the key `a` for a new payment.
    pub(in crate::suite::late) async fn rival_forgets(&self) {
        self.ledger.allow_any_outcome();
        let locks = &self.cx.other;
        let forgets = async || {
            if let Ok(Some(doubt)) = locks.doubt(self.a).await {
                let _ = locks.forget_unsettled_doubt(&doubt).await;
            }
            locks.forget(self.a).await.is_ok()
        };
        until("the rival's `forget`", forgets).await;
    }

    /// Connects another lock manager whose requests are intercepted.
    pub(in crate::suite::late) async fn start_process(&self) -> Result<LockManager, LockError> {
        connect(self.cx, &self.interceptor).await
    }

    /// Builds a lock manager with the subject's settings, on a wrapper around the subject's store.
    pub(in crate::suite::late) async fn wrap(
        &self,
        store: impl Store,
    ) -> Result<LockManager, LockError> {
        let builder = LockManager::builder().store(store).ttl(TTL);
        builder.command_timeout(TIMEOUT).build().await
    }

    /// Waits for a pause in the subject's background work, so that its requests are part of the
    /// scenario.
    pub(in crate::suite::late) async fn until_subject_is_idle(&self) {
        let requests = || self.interceptor.history().requests.len();
        until("a pause in the requests", async || {
            let before = requests();
            sleep(10 * POLL).await;
            requests() == before
        })
        .await;
    }

    /// Ends the fault. A request that was held back is delivered only after the subject has reacted
    /// to its absence, for example by sending a release.
    pub(in crate::suite::late) async fn deliver(&self) {
        self.is_delivery_due.set(true);
        self.interceptor.disarm();
        if matches!(self.shape.get(), Some(Shape::Cancelled | Shape::TimedOut)) {
            self.interceptor
                .until(|history| history.is_followed || history.delivered_at.is_some())
                .await;
        }
        self.interceptor.deliver().await;
    }

    /// Allows the subject's calls to fail with [`LockError::Lost`].
    pub(in crate::suite::late) fn allow_loss(&self) {
        self.allows_loss.set(true);
    }

    /// Allows the subject to leave the key `a` locked until the `ttl` expires.
    pub(in crate::suite::late) fn allow_leftover_locks(&self) {
        self.allows_leftover_locks.set(true);
    }
}
