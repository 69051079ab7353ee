//! The rules for fencing tokens.

use super::operator::implemented;
use super::{Rule, Tested, rules};
use crate::FencingToken;
use crate::store::{Grant, Lock};

pub(super) fn rules(store: &Tested) -> Vec<Rule> {
    if store.check(&fenced(store, "anna")).is_err() {
        return Vec::new();
    }

    rules!(
        store,
        fencing_tokens_increase,
        a_fencing_token_for_several_keys_exceeds_their_earlier_tokens,
        only_the_holder_gets_a_new_fencing_token
    )
}

fn fenced(store: &Tested, owner: &'static str) -> Lock<'static> {
    Lock {
        fenced: true,
        ..store.lock(owner)
    }
}

/// Returns the fencing token of `grant`, and checks that it exceeds `last` by at least
/// `FencingToken::STEP`.
fn token(grant: Grant, last: u64) -> u64 {
    let token = grant.fencing_token.expect(
        "`acquire` didn't return a fencing token; if the store doesn't support fencing, reject the \
         option in `check`",
    );
    let token = token.get();

    let lowest = last + FencingToken::STEP;
    assert!(
        token >= lowest,
        "expected `acquire` to return a fencing token of at least {lowest}, but got {token}"
    );
    token
}

async fn fencing_tokens_increase(store: Tested) {
    let mut last = 0;
    for owner in ["anna", "ben"] {
        let lock = fenced(&store, owner);
        // Acquire twice, as a caller would after a lost reply.
        for _ in 0..2 {
            last = token(store.granted(lock).await, last);
        }
        store.released(lock).await;
    }
}

async fn a_fencing_token_for_several_keys_exceeds_their_earlier_tokens(store: Tested) {
    let mut last = 0;
    for number in 1..=2 {
        // Advance this key's counter beyond the other key's.
        for _ in 0..3 {
            let lock = fenced(&store.on(number), "ben");
            last = last.max(token(store.granted(lock).await, 0));
            store.released(lock).await;
        }

        let both = store.several::<2>(fenced(&store, "anna"));
        last = token(store.eventually_granted(&both).await, last);
        store.release_all(&both, &[true; 2]).await;
    }
}

async fn only_the_holder_gets_a_new_fencing_token(store: Tested) {
    let held = fenced(&store, "anna");
    let first = token(store.granted(held).await, 0);

    if let Some(later) = implemented("fencing_token", store.fencing_token(held).await) {
        let is_higher = later.is_some_and(|later| later.get() > first);
        assert!(
            is_higher,
            "expected `fencing_token` to give the lock's holder a token greater than {first}, \
             but got {later:?}"
        );
    }

    let has_none = async |lock| {
        implemented("fencing_token", store.fencing_token(lock).await)
            .flatten()
            .is_none()
    };
    assert!(
        has_none(fenced(&store, "ben")).await,
        "expected `fencing_token` to return `None` while another caller holds the lock, but it \
         returned a token"
    );

    store.released(held).await;
    assert!(
        has_none(held).await,
        "expected `fencing_token` to return `None` after the lock was released, but it returned a \
         token"
    );

    store.free().await;
}
