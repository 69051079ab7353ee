//! The rules for a store's optional methods. Each method is checked only if the store implements
//! it.

use futures_util::TryStreamExt;

use super::{MAX_WAIT, Rule, Tested, in_time, rules};
use crate::store::{Cause, Lock, LockMode, StoreError};

pub(super) fn rules(store: &Tested) -> Vec<Rule> {
    rules!(
        store,
        a_ping_takes_no_lock,
        status_names_the_holder,
        list_returns_the_held_locks,
        a_revoked_lock_stays_held,
        revoking_a_token_spares_other_holders,
        migrate_and_diagnose_leave_locks_intact,
    )
}

/// Unwraps the reply of an optional method. Returns `None` if the store doesn't implement it.
pub(super) fn implemented<T>(method: &str, answer: Result<T, StoreError>) -> Option<T> {
    match answer {
        Err(error) if error.is(Cause::NotImplemented) => None,
        Err(error) => panic!("`{method}` returned an error: {error}"),
        Ok(answer) => Some(answer),
    }
}

async fn a_ping_takes_no_lock(store: Tested) {
    let probe = Lock {
        timeout: MAX_WAIT,
        ..store.lock("anna")
    };
    implemented("ping", store.ping(probe).await);

    assert!(
        store
            .capabilities(probe.key)
            .shard
            .is_none_or(|shard| shard.max_in_flight > 0),
        "the key's shard has a `max_in_flight` of 0; it must be at least 1"
    );

    store.not_released(probe).await;
    store.free().await;
}

async fn status_names_the_holder(store: Tested) {
    let held = Lock {
        timeout: MAX_WAIT,
        ..store.lock("anna")
    };
    let holders = async || {
        let status = implemented("status", store.status(Lock { token: "", ..held }).await)?;
        Some(status.holders)
    };

    store.granted(held).await;
    if let Some(holders) = holders().await {
        assert!(
            matches!(&holders[..], [holder] if holder.owner == "anna"),
            "expected `status` to list exactly one holder, the caller that acquired the lock"
        );
        assert!(
            holders[0].has_token(held.token),
            "expected `status` to include the holder's token, which distlock needs to revoke a lock"
        );
    }

    store.released(held).await;
    assert!(
        holders().await.is_none_or(|holders| holders.is_empty()),
        "`status` still lists a holder after the lock was released"
    );
}

async fn list_returns_the_held_locks(store: Tested) {
    let locks = ["list:held", "list:free", "other"].map(|name| store.on(name).lock("anna"));
    for lock in locks {
        store.granted(lock).await;
    }
    store.released(locks[1]).await;

    if let Some(listed) = implemented(
        "list",
        store
            .list(store.on("list:").key, MAX_WAIT)
            .try_concat()
            .await,
    ) {
        let keys: Vec<_> = listed.iter().map(|status| status.key.as_str()).collect();
        assert_eq!(
            keys,
            [locks[0].key],
            "expected `list` to return only the held locks that match the prefix, without \
             duplicates"
        );
    }

    store.released(locks[0]).await;
    store.released(locks[2]).await;
}

async fn a_revoked_lock_stays_held(store: Tested) {
    let held = Lock {
        timeout: MAX_WAIT,
        ..store.lock("anna")
    };
    store.granted(held).await;

    if let Some(holders) = implemented("revoke_token", store.revoke_token(held).await) {
        assert_eq!(
            holders.len(),
            1,
            "expected `revoke_token` to return exactly one holder"
        );
        store.held().await;
        let answers = store.renew_answers(&[held]).await;
        let is_revoked = matches!(&answers[0][..], [.., Err(error)] if error.is_revoked());
        assert!(
            is_revoked,
            "expected `renew` to report `StoreError::revoked` for a revoked lock"
        );
    }

    store.released(held).await;
}

async fn revoking_a_token_spares_other_holders(store: Tested) {
    let revoke = async |holder| {
        let lock = Lock {
            timeout: MAX_WAIT,
            ..holder
        };
        let holders = implemented("revoke_token", store.revoke_token(lock).await)?;
        Some(holders.into_iter().map(|it| it.owner).collect::<Vec<_>>())
    };

    let held = store.lock("anna");
    store.granted(held).await;
    assert!(
        revoke(store.lock("ben"))
            .await
            .is_none_or(|it| it.is_empty()),
        "expected `revoke_token` to return no holders for a token that doesn't hold the lock"
    );
    store.renewed(held).await;
    store.released(held).await;

    if !store.has(LockMode::Read) {
        return;
    }
    let readers = ["anna", "ben"].map(|owner| store.shared(LockMode::Read, owner));
    for reader in readers {
        store.granted(reader).await;
    }
    if let Some(owners) = revoke(readers[0]).await {
        assert_eq!(
            owners,
            ["anna"],
            "`revoke_token` returned the wrong holders"
        );
        let answers = store.renew_answers(&readers[..1]).await;
        assert!(
            matches!(&answers[0][..], [.., Err(error)] if error.is_revoked()),
            "expected `renew` to report `StoreError::revoked` after `revoke_token`"
        );
    }
    store.renewed(readers[1]).await;
    store.release_all(&readers, &[true; 2]).await;
}

async fn migrate_and_diagnose_leave_locks_intact(store: Tested) {
    let held = store.lock("anna");
    store.granted(held).await;

    // The first migration is allowed to fail, because the store's user may not have permission to
    // migrate.
    if store.migrate().await.is_ok() {
        store.migrate().await.unwrap_or_else(|error| {
            panic!("`migrate` must be safe to run twice, but the second run failed: {error}")
        });
    }

    in_time(
        store.diagnose(MAX_WAIT / 10),
        "`diagnose` didn't return within its timeout",
    )
    .await;

    store.held().await;
    store.released(held).await;
}
