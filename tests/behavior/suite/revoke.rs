//! Tests what happens to a lock and its holders when the lock is revoked.

use std::sync::Arc;

use distlock::__private::lock_token;
use distlock::store::{
    Acquired, Answer, Boxed, Holder, Lock, LockStatus, Released, Renewed, Store, StoreError,
    Unsupported,
};

use super::*;

tests![
    revoked_holders_stop_before_the_next_holder_starts(Clock),
    a_revoked_lock_stays_held_until_its_holder_releases_it,
    revoking_by_token_affects_only_the_matching_holder(Clock),
    an_unknown_token_revokes_nothing,
    a_delayed_revocation_spares_the_next_holder,
    a_lock_that_changes_hands_during_a_revocation_is_not_reported_as_free,
    revoke_fails_if_every_holder_is_gone_before_it_can_be_revoked,
    every_holder_of_a_crowded_lock_is_revoked(Shared),
    revoke_fails_on_a_custom_store_that_cannot_revoke_by_token,
    revoked_lock_stays_held_until_its_lease_expires(Clock),
    result_is_saved_even_if_the_lock_was_revoked(Results),
    a_revoked_lock_stays_revoked_when_it_is_handed_to_a_waiter_in_the_same_process(Clock),
    holders_never_overlap_when_a_contended_lock_is_revoked_repeatedly(Clock)
];

async fn revoked_holders_stop_before_the_next_holder_starts(cx: &Context) {
    let case = async |mode: Mode| {
        let key = format!("{mode:?}");
        let request = || mode.of(cx.locks.lock(&key)).ttl(SHORT_TTL).wait(LONG);
        let calls =
            join_all((0..=usize::from(mode.is_shared())).map(|_| Call::start(request()))).await;
        let next = waiter(cx.other.lock(&key)).await;
        let revoked = cx.other.revoke(&key).await.unwrap();
        assert!(
            revoked.len() == calls.len() && revoked.iter().all(|holder| holder.owner == "ours"),
            "{revoked:?}"
        );
        let next = next.await.unwrap();
        assert!(
            calls.iter().all(|call| !call.body.is_running()),
            "{key} has two holders"
        );
        for call in calls {
            assert_eq!(lost(call.ended().await), LostReason::Revoked, "{key}");
        }
        next.release().await.unwrap();
    };
    join_all(cx.modes().into_iter().map(case)).await;
}

/// The ttl is so long that no renewal happens, so the holder never learns of the revocation.
async fn a_revoked_lock_stays_held_until_its_holder_releases_it(cx: &Context) {
    for mode in cx.modes() {
        assert_eq!(cx.other.revoke("k").await.unwrap(), []);
        let guard = hold(mode.of(cx.locks.lock_all(["j", "k"])).wait(LONG)).await;
        for _ in 0..2 {
            assert_eq!(cx.other.revoke("k").await.unwrap().len(), 1);
        }
        let holders = cx.other.status("k").await.unwrap().holders;
        assert!(
            matches!(&holders[..], [holder] if holder.is_revoked && holder.remaining > Some(TTL / 2)),
            "{holders:?}"
        );
        assert_eq!(refused(cx.other.lock("k")).await, "ours");
        if !mode.is_shared() {
            let busy = cx.other.lock("k").acquire().await.unwrap_err();
            assert!(busy.to_string().contains("has been revoked"), "{busy}");
        }
        if let Permits(permits) = mode {
            let _second = hold(cx.other.lock("k").permits(permits)).await;
            refused(cx.other.lock("k").permits(permits)).await;
        }
        guard.release().await.unwrap();
        cx.until_holders("k", 0).await;
    }
}

/// Revokes one of three permit holders. On a store without permits, it revokes the only holder.
async fn revoking_by_token_affects_only_the_matching_holder(cx: &Context) {
    let (mode, count) = if cx.has(Capability::Shared) {
        (Permits(3), 3)
    } else {
        (Plain, 1)
    };
    let request = || mode.of(cx.locks.lock("k")).ttl(SHORT_TTL).wait(LONG);
    let mut guards = join_all((0..count).map(|_| hold(request()))).await;
    let stuck = guards.remove(count / 2);

    let token = lock_token(stuck.lease());
    let revoked = cx.other.revoke_token("k", token).await.unwrap();
    assert!(
        matches!(&revoked[..], [holder] if holder.token.as_deref() == Some(token)),
        "{revoked:?}"
    );
    assert_eq!(stuck.lease().lost().await, LostReason::Revoked);

    let holders = cx.other.status("k").await.unwrap().holders;
    let spared = holders.iter().filter(|holder| !holder.is_revoked);
    assert_eq!(spared.count(), count - 1, "{holders:?}");
    for guard in guards {
        guard.release().await.unwrap();
    }
}

async fn an_unknown_token_revokes_nothing(cx: &Context) {
    let guard = hold(cx.locks.lock("k")).await;
    let unknown = uuid::Uuid::new_v4().to_string();
    for token in [&unknown, &lock_token(guard.lease())[..8], "junk"] {
        assert_eq!(cx.other.revoke_token("k", token).await.unwrap(), []);
    }
    for empty in ["", " "] {
        let error = cx.other.revoke_token("k", empty).await.unwrap_err();
        assert!(matches!(error, LockError::InvalidOption { .. }), "{error}");
    }

    assert!(!cx.other.status("k").await.unwrap().holders[0].is_revoked);
    guard.release().await.unwrap();
}

async fn a_delayed_revocation_spares_the_next_holder(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let first = hold(cx.locks.lock("k")).await;
    spy.inject(Fault::HoldRequestsTo("revoke"));
    let mut revoking = locks.revoke("k").boxed_local();
    let is_sent = async || spy.requests().contains(&"revoke");
    poll_until(&mut revoking, until("the revocation", is_sent)).await;

    first.release().await.unwrap();
    let next = hold(cx.other.lock("k").wait(LONG)).await;

    // The request reaches the store now, but its sender has given up on the reply.
    spy.inject(Fault::DropNextAnswer);
    revoking.await.unwrap_err();
    let holders = cx.other.status("k").await.unwrap().holders;
    assert!(!holders[0].is_revoked, "{holders:?}");
    next.release().await.unwrap();
}

async fn a_lock_that_changes_hands_during_a_revocation_is_not_reported_as_free(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let first = hold(cx.locks.lock("k")).await;
    spy.inject(Fault::HoldRequestsTo("revoke"));
    let mut revoking = locks.revoke("k").boxed_local();
    let is_sent = async || spy.requests().contains(&"revoke");
    poll_until(&mut revoking, until("the revocation", is_sent)).await;

    first.release().await.unwrap();
    let next = hold(cx.other.lock("k").wait(LONG)).await;

    spy.heal();
    let revoked = revoking.await.unwrap();
    let token = Some(lock_token(next.lease()));
    assert!(
        matches!(&revoked[..], [holder] if holder.token.as_deref() == token),
        "{revoked:?}"
    );
    drop(next);
}

/// Defines a wrapper that forwards the required methods and the listed methods. If
/// `token` is given, its `status` reports that value as the token of every holder.
macro_rules! wrapper {
    ($name:ident $(, $method:ident)* $(; token = $token:expr)?) => {
        #[derive(Debug)]
        struct $name(Arc<dyn Store>);

        impl Store for $name {
            harness::forward_store!(0: capabilities, connect, check, acquire, renew, release $(, $method)*);

            $(fn status<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<LockStatus, StoreError>> {
                Box::pin(async move {
                    let mut status = self.0.status(lock).await?;
                    for holder in &mut status.holders {
                        holder.token = $token;
                    }
                    Ok(status)
                })
            })?
        }
    };
}

async fn revoke_through(store: impl Store) -> Result<Vec<Holder>, LockError> {
    let locks = LockManager::builder().store(store).command_timeout(LONG);
    locks.build().await?.revoke("k").await
}

async fn revoke_fails_if_every_holder_is_gone_before_it_can_be_revoked(cx: &Context) {
    wrapper!(Outdated, revoke_token; token = Some(uuid::Uuid::new_v4().to_string()));

    let guard = hold(cx.locks.lock("k")).await;
    let revoked = revoke_through(Outdated(cx.other.store())).await;
    assert!(
        revoked.as_ref().is_err_and(LockError::is_transient),
        "{revoked:?}"
    );
    guard.release().await.unwrap();
}

async fn every_holder_of_a_crowded_lock_is_revoked(cx: &Context) {
    let mut guards = Vec::new();
    for _ in 0..20 {
        guards.push(hold(cx.locks.lock("k").permits(20)).await);
    }

    assert_eq!(cx.other.revoke("k").await.unwrap().len(), 20);
    let holders = cx.other.status("k").await.unwrap().holders;
    let revoked = holders.iter().filter(|holder| holder.is_revoked);
    assert_eq!(revoked.count(), 20, "{holders:?}");
}

async fn revoke_fails_on_a_custom_store_that_cannot_revoke_by_token(cx: &Context) {
    wrapper!(WithoutStatus, revoke_token);
    wrapper!(WithoutRevokeToken, status);
    wrapper!(WithoutTokens, revoke_token; token = None);

    let guard = hold(cx.locks.lock("k")).await;
    let store = || cx.other.store();
    for (revoking, cause) in [
        (
            revoke_through(WithoutStatus(store())).boxed_local(),
            "`Store::status`",
        ),
        (
            revoke_through(WithoutRevokeToken(store())).boxed_local(),
            "`Store::revoke_token`",
        ),
        (
            revoke_through(WithoutTokens(store())).boxed_local(),
            "doesn't use distlock",
        ),
    ] {
        let error = revoking.await.unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }

    assert!(!cx.other.status("k").await.unwrap().holders[0].is_revoked);
    guard.release().await.unwrap();
}

async fn revoked_lock_stays_held_until_its_lease_expires(cx: &Context) {
    let case = async |mode: Mode| {
        let key = format!("{mode:?}");
        let guard = hold(mode.of(cx.locks.lock(&key)).ttl(SHORT_TTL / 2).wait(LONG)).await;
        let end = Instant::now() + guard.lease().remaining();
        cx.other.revoke(&key).await.unwrap();
        let next = hold(cx.other.lock(&key).wait(LONG)).await;
        assert!(
            Instant::now() >= end && !guard.lease().is_held(),
            "{key} was free before the end of its lease"
        );
        drop(guard);
        next.release().await.unwrap();
    };
    join_all(cx.modes().into_iter().map(case)).await;
}

/// A revoked holder must still save its result, or the next caller would repeat the work.
async fn result_is_saved_even_if_the_lock_was_revoked(cx: &Context) {
    let call = Call::idempotent(cx.locks.lock("k")).await;
    cx.other.revoke("k").await.unwrap();
    assert_eq!(call.finish().await.unwrap(), 7);
    under(cx.locks.lock("nested"), async {
        cx.other.revoke("nested").await.unwrap();
        pay(cx.locks.lock("nested").fencing_token(true), returns(7))
            .await
            .unwrap();
        assert!(cx.other.status("nested").await.unwrap().holders[0].is_revoked);
    })
    .await;
    for key in ["k", "nested"] {
        assert_eq!(pay(cx.other.lock(key), returns(8)).await.unwrap(), 7);
    }
}

async fn a_revoked_lock_stays_revoked_when_it_is_handed_to_a_waiter_in_the_same_process(
    cx: &Context,
) {
    // Retry the scenario, because a lock is only handed to a waiter in the same process within 250
    // ms of being acquired, and a slow machine may miss that window.
    until("a hand-over", async || {
        let request = || cx.locks.lock("k").ttl(SHORT_TTL);
        let first = hold(request().wait(LONG)).await;
        let (token, second) = (
            lock_token(first.lease()).to_owned(),
            waiter(request()).await,
        );
        cx.other.revoke("k").await.unwrap();
        drop(first);
        let second = second.await.unwrap();
        let is_handed_over = lock_token(second.lease()) == token;
        if is_handed_over {
            let other = waiter(cx.other.lock("k")).await;
            assert_eq!(second.lease().lost().await, LostReason::Revoked);
            drop(second);
            other.await.unwrap().release().await.unwrap();
        }
        is_handed_over
    })
    .await;
}

/// Performs 200 revocations. Each key has three callers in two processes, and each holder keeps the
/// lock until it is revoked.
async fn holders_never_overlap_when_a_contended_lock_is_revoked_repeatedly(cx: &Context) {
    let backoff =
        distlock::Backoff::new(Duration::from_millis(200), Duration::from_millis(400)).unwrap();
    let case = async |number: usize| {
        let (key, last, revocations) = (
            format!("k{number}"),
            RefCell::new(None::<Lease>),
            Cell::new(0),
        );
        let term = async || {
            let lease = Lease::current().unwrap();
            let before = last.replace(Some(lease));
            assert!(
                before.is_none_or(|before| !before.is_held()),
                "{key} has two holders"
            );
            let before = revocations.get();
            let revoked = cx.other.revoke(&key).await?.len();
            revocations.set(before + revoked);

            // The revocations take over a minute in all, so only a lack of progress is a hang.
            if revoked > 0 {
                cx.restart_deadline();
            }
            pending::<Outcome>().await
        };
        let call = async |locks: &LockManager| {
            while revocations.get() < 40 {
                let work = async {
                    if revocations.get() < 40 {
                        term().await
                    } else {
                        Ok(0)
                    }
                };
                let outcome = locks
                    .lock(&key)
                    .ttl(SHORT_TTL / 4)
                    .backoff(backoff)
                    .wait(LONG)
                    .run(work.boxed_local())
                    .await;
                assert!(
                    outcome
                        .as_ref()
                        .err()
                        .is_none_or(|error| error.is_lost() || error.is_transient()),
                    "{outcome:?}"
                );
            }
        };
        join_all([&cx.locks, &cx.locks, &cx.other].map(call)).await;
    };
    join_all((0..5).map(case)).await;
}
