//! The scripts for group commit.
//!
//! Each of these scripts does the work of a single-lock script for several callers, called the
//! *members* of a batch. `transport/socket/queue.rs` forms the batches.
//!
//! Redis spends as much time on four arguments as on a command, so a batch includes only the keys
//! that it needs, and sends each common argument once. Its arguments are the number of keys per
//! member, then the common arguments, and then each member's own arguments.
//!
//! For each member, a batch returns what the single-lock script would have returned. Nil means that
//! the member must be resent on its own.
//!
//! Batches are used only on a server that is known to have a single shard, because a proxy may
//! route a script by its first key.

use std::sync::LazyLock;

use super::command::BatchScript;
use super::scripts::{ACQUIRE, ACQUIRE_ALL, FREE_UNWAITED, RELEASE, SHARE, Source};
use super::value::has_wait_flag;
use crate::store::Lock;

type Lazy = LazyLock<BatchScript>;

static ACQUIRING: Lazy = Lazy::new(|| BatchScript {
    has_key: is_lock_or_result,
    ..script(include_str!("scripts/batches/acquire.lua"), &ACQUIRE.source)
});
static ACQUIRING_MARKED: Lazy = Lazy::new(|| BatchScript {
    has_key: is_lock_or_result,
    // Each member has its own value and its own mark.
    is_own: |index| matches!(index, 0 | 5),
    ..script(
        include_str!("scripts/batches/acquire_marking.lua"),
        &ACQUIRE.source,
    )
});
static ACQUIRING_ALL: Lazy = Lazy::new(|| BatchScript {
    // The values of the locks follow six common arguments.
    is_own: |index| index >= 6,
    ..script(
        include_str!("scripts/batches/acquire_all.lua"),
        &ACQUIRE_ALL,
    )
});
static SHARING: Lazy =
    Lazy::new(|| script(include_str!("scripts/batches/share.lua"), &SHARE.source));
static FREEING: Lazy = Lazy::new(|| BatchScript {
    is_release: true,
    ..script(
        include_str!("scripts/batches/free_unwaited.lua"),
        &FREE_UNWAITED.source,
    )
});
static RELEASING: Lazy = Lazy::new(|| BatchScript {
    has_key: is_lock_or_result,
    // Each member has its own value and its own result.
    is_own: |index| matches!(index, 0 | 3),
    ..script(include_str!("scripts/batches/release.lua"), &RELEASE.source)
});
static RELEASING_SHARES: Lazy = Lazy::new(|| {
    script(
        include_str!("scripts/batches/release_share.lua"),
        &RELEASE.source,
    )
});

/// Returns `true` if the key at `index` in an `ACQUIRE` or `RELEASE` command belongs to the lock
/// itself, its result or its mark.
fn is_lock_or_result(index: usize) -> bool {
    index == 0 || index >= 3
}

/// Builds a batch script with the default settings: it receives every key of each member, and only
/// the first argument may differ between members. The line `-- include script` in `text` is
/// replaced with the source of `single`.
fn script(text: &str, single: &'static Source) -> BatchScript {
    let text = text.replace("-- include script", single.text());
    BatchScript {
        hash: redis::Script::new(&text).get_hash().to_owned(),
        text,
        is_release: std::ptr::eq(single, &raw const RELEASE.source),
        has_key: |_| true,
        is_own: |index| index == 0,
    }
}

/// Returns the batch script that can replace `script` for this lock, if any. `is_only` is `true` if
/// this is the only lock in the request.
pub(crate) fn of(
    script: &'static Source,
    lock: &Lock<'_>,
    is_only: bool,
) -> Option<&'static BatchScript> {
    let is = |other: &Source| std::ptr::eq(script, other);
    let is_plain = !lock.mode.is_shared() && !lock.fenced;
    let (batch, may_join) = if is(&FREE_UNWAITED.source) {
        (&FREEING, true)
    } else if is(&RELEASE.source) && lock.mode.is_shared() {
        (&RELEASING_SHARES, lock.save.is_none())
    } else if is(&RELEASE.source) {
        // Don't batch the release of a single lock that has no result to save. Such a lock is
        // normally released with a compare-and-delete, and uses `RELEASE` only when it has waiters.
        (
            &RELEASING,
            has_wait_flag(lock) && (lock.save.is_some() || !is_only),
        )
    } else if is(&ACQUIRE.source) {
        // Don't batch a retry. An earlier attempt may have reserved the lock for this retry (see
        // `reservation.lua`), and the batch script wouldn't consume that reservation.
        (
            if lock.mark.is_some() {
                &ACQUIRING_MARKED
            } else {
                &ACQUIRING
            },
            is_plain && lock.idempotent && !lock.asked_before,
        )
    } else if is(&ACQUIRE_ALL) {
        // Don't batch if the caller would pause and retry after a refusal. Its command then
        // includes extra keys, which are used to reserve the locks until the retry.
        (
            &ACQUIRING_ALL,
            is_plain && lock.next_try.is_none_or(|pause| pause.is_zero()),
        )
    } else {
        (&SHARING, is(&SHARE.source))
    };

    may_join.then(|| Lazy::force(batch))
}
