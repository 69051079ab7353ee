//! The rules for `Store::transfer`. They are checked only if the store implements that method.

use futures_util::future::join_all;
use tokio::time::sleep;

use super::operator::implemented;
use super::{MAX_WAIT, Rule, SHORT, Tested, rules, short};
use crate::store::Lock;

pub(super) fn rules(store: &Tested) -> Vec<Rule> {
    rules!(
        store,
        a_transfer_replaces_the_token,
        a_transfer_replaces_the_expiry,
        a_transfer_to_the_same_token_extends_the_lock,
        only_one_of_many_transfers_succeeds,
        only_a_held_lock_is_transferred,
    )
}

impl Tested {
    /// Returns whether the lock was transferred, or `None` if the store has no such method.
    async fn is_transferred(&self, from: Lock<'_>, to: Lock<'_>) -> Option<bool> {
        let to = Lock {
            timeout: MAX_WAIT,
            ..to
        };
        implemented("transfer", self.transfer(from.token, to).await)
    }

    /// Transfers a held lock. If the store has no such method, releases it and returns `false`.
    async fn transferred(&self, from: Lock<'_>, to: Lock<'_>) -> bool {
        let Some(is_transferred) = self.is_transferred(from, to).await else {
            self.released(from).await;
            return false;
        };

        assert!(
            is_transferred,
            "expected `transfer` to return `true`, because the old or the new token holds the lock"
        );
        true
    }

    async fn not_transferred(&self, from: Lock<'_>, to: Lock<'_>, why: &str) {
        assert!(
            self.is_transferred(from, to).await != Some(true),
            "expected `transfer` to return `false`, because {why}"
        );
    }
}

async fn a_transfer_replaces_the_token(store: Tested) {
    let (old, new) = (store.lock("anna"), store.lock("ben"));
    store.granted(old).await;
    if !store.transferred(old, new).await {
        return;
    }

    // Transfer again, as a caller would after a lost reply.
    store.transferred(old, new).await;

    store.not_renewed(old).await;
    store.not_released(old).await;
    store.held().await;

    store.renewed(new).await;
    store.released(new).await;
    store.free().await;
}

async fn a_transfer_replaces_the_expiry(store: Tested) {
    let (longer, shorter) = (store.on("longer"), store.on("shorter"));
    let extended = longer.lock("ben");
    for (old, new) in [
        (short(longer.lock("anna")), extended),
        (shorter.lock("anna"), short(shorter.lock("ben"))),
    ] {
        store.granted(old).await;
        if !store.transferred(old, new).await {
            return;
        }
    }

    sleep(SHORT).await;
    shorter.free().await;
    store.released(extended).await;
}

async fn a_transfer_to_the_same_token_extends_the_lock(store: Tested) {
    let lock = store.lock("anna");
    let extended = Lock {
        owner: "ben",
        ..lock
    };
    store.granted(short(lock)).await;
    if !store.transferred(lock, extended).await {
        return;
    }

    sleep(SHORT).await;
    store.held().await;
    store.released(extended).await;

    let why = "the lock was released, and an extension must not bring it back";
    store.not_transferred(lock, extended, why).await;
}

async fn only_one_of_many_transfers_succeeds(store: Tested) {
    let (old, between) = (store.lock("anna"), store.lock("ben"));
    store.granted(old).await;
    if !store.transferred(old, between).await {
        return;
    }

    let racers = [(); 8].map(|()| store.lock("cara"));
    let answers = join_all(racers.map(|new| store.is_transferred(between, new))).await;
    let has_won = |(_, answer): &(_, _)| *answer == Some(true);
    let winners: Vec<_> = racers.into_iter().zip(answers).filter(has_won).collect();

    assert!(
        winners.len() == 1,
        "expected exactly one concurrent `transfer` to succeed, but {} did; compare and replace \
         the token atomically",
        winners.len()
    );
    store.released(winners[0].0).await;
}

async fn only_a_held_lock_is_transferred(store: Tested) {
    let (old, new) = (store.lock("anna"), store.lock("ben"));
    store.not_transferred(old, new, "the lock is free").await;

    store.granted(old).await;
    let why = "another token holds the lock";
    store.not_transferred(store.lock("cara"), new, why).await;
    store.released(old).await;
    let why = "the lock was released";
    store.not_transferred(old, new, why).await;

    let revoked = store.lock("dan");
    store.granted(revoked).await;
    let holder = Lock {
        timeout: MAX_WAIT,
        ..revoked
    };
    if implemented("revoke_token", store.revoke_token(holder).await).is_some() {
        let why = "the lock was revoked";
        store.not_transferred(revoked, new, why).await;
    }
    store.released(revoked).await;
}
