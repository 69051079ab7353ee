//! The scripts for group commit, and the encoding of their members.
//!
//! Each of these scripts handles the common cases of another script for several callers, called the
//! *members* of a batch. `transport/socket/queue.rs` forms the batches.
//!
//! Redis spends as much time on four arguments as on a command, so a batch includes only what it
//! needs: each member's keys, then the arguments that all members have in common, and then each
//! member's own arguments.
//!
//! For each member, a batch returns what the full script would have returned. Nil means that the
//! caller must run the full script instead.

use std::sync::LazyLock;

use super::command::Command;
use super::identity::Identity;
use super::name::RESULT;
use super::scripts::{
    ACQUIRE, Eval, FREE_UNWAITED, QUEUE, RELEASE, RESERVATION, SHARE, Script, mark_name, millis,
    pause, store_name, with_parts,
};
use super::value::has_wait_flag;
use crate::store::{Lock, MarkChange};

/// The maximum size of a member. Larger commands gain nothing from batching.
const MAX_MEMBER_BYTES: usize = 4 << 10;

/// A script that does the work of another script for each member of a batch.
pub(crate) struct BatchScript {
    pub(crate) text: String,
    pub(crate) hash: String,
    /// Whether the script releases locks. Such a batch is written before other open batches.
    pub(crate) is_release: bool,
}

type Lazy = LazyLock<BatchScript>;

static ACQUIRING: Lazy =
    Lazy::new(|| script(include_str!("scripts/batches/acquire.lua"), &ACQUIRE));
static ACQUIRING_ALL: Lazy =
    Lazy::new(|| script(include_str!("scripts/batches/acquire_all.lua"), &ACQUIRE));
static SHARING: Lazy = Lazy::new(|| script(include_str!("scripts/batches/share.lua"), &SHARE));
static FREEING: Lazy =
    Lazy::new(|| script(include_str!("scripts/batches/free_unwaited.lua"), &RELEASE));
static RELEASING: Lazy =
    Lazy::new(|| script(include_str!("scripts/batches/release.lua"), &RELEASE));
static RELEASING_SHARES: Lazy =
    Lazy::new(|| script(include_str!("scripts/batches/release_share.lua"), &RELEASE));

/// Builds a batch script that handles some cases of `full`. The line `-- include script` in `text`
/// is replaced with the source of `full`.
fn script(text: &str, full: &'static Script) -> BatchScript {
    let text = with_parts(text).replace("-- include script", full.source.text());
    BatchScript {
        hash: redis::Script::new(&text).get_hash().to_owned(),
        text,
        is_release: full.is(&RELEASE),
    }
}

/// The number of locks in the request that a script belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestSize {
    OneLock,
    SeveralLocks,
}

/// A single caller's keys and arguments, encoded so that they can be appended to a batch.
pub(crate) struct Member {
    pub(crate) script: &'static BatchScript,
    pub(crate) key_count: usize,
    pub(crate) common_count: usize,
    /// The keys, the common arguments and the member's own arguments.
    pub(crate) all: Command,
    keys_end: usize,
    common_end: usize,
}

impl Member {
    /// Encodes `eval` as a member. Returns `None` if it should run as the full script.
    pub(crate) fn of(eval: Eval<'_>, size: RequestSize, identity: &Identity) -> Option<Member> {
        let member = match eval {
            Eval::One(script, lock, mark) if script.is(&ACQUIRE) => acquire(lock, mark, identity),
            Eval::One(script, lock, _) if script.is(&FREE_UNWAITED) => Some(free(lock, identity)),
            Eval::One(script, lock, _) if script.is(&SHARE) => Some(share(lock, identity)),
            Eval::One(script, lock, mark) if script.is(&RELEASE) => {
                release(lock, mark, size, identity)
            }
            Eval::AcquireAll(first, locks) => acquire_all(first, locks, identity),
            Eval::One(..) | Eval::Other(..) => None,
        };
        member.filter(|member| member.all.encoded().len() <= MAX_MEMBER_BYTES)
    }

    /// Builds a member from its keys. `common` and `own` add the arguments.
    pub(crate) fn new(
        script: &'static BatchScript,
        keys: Command,
        common: impl FnOnce(Command) -> Command,
        own: impl FnOnce(Command) -> Command,
    ) -> Member {
        let key_count = keys.count();
        let keys_end = keys.encoded().len();
        let with_common = common(keys);
        Member {
            script,
            key_count,
            keys_end,
            common_count: with_common.count() - key_count,
            common_end: with_common.encoded().len(),
            all: own(with_common),
        }
    }

    /// Returns the encoded keys, common arguments and own arguments.
    pub(crate) fn parts(&self) -> [&[u8]; 3] {
        let (rest, own) = self.all.encoded().split_at(self.common_end);
        let (keys, common) = rest.split_at(self.keys_end);
        [keys, common, own]
    }
}

fn acquire(lock: &Lock<'_>, mark: Option<&MarkChange>, identity: &Identity) -> Option<Member> {
    // Don't batch a retry. An earlier attempt may have reserved the lock for this retry (see
    // `reservation.lua`), and the batch script wouldn't consume that reservation.
    if lock.fenced || !lock.idempotent || lock.asked_before {
        return None;
    }

    let keys = keys(lock, &["", RESULT], identity);
    let keys = match (mark, lock.mark_query) {
        (Some(mark), _) => {
            let name = &mark_name(&mark.key, identity);
            keys.name(name, "").name(name, RESULT)
        }
        (None, Some(query)) => keys.name(&mark_name(&query.key, identity), RESULT),
        (None, None) => keys,
    };

    let key_count = keys.count() as u64;
    let settings = |common: Command| common.number(key_count).number(millis(lock.ttl));
    let Some(mark) = mark else {
        return Some(Member::new(&ACQUIRING, keys, settings, |own| {
            own.value(lock)
        }));
    };

    Some(Member::new(
        &ACQUIRING,
        keys,
        |common| settings(common).number(millis(mark.keep)),
        |own| own.value(lock).arg(&mark.text),
    ))
}

fn acquire_all(first: &Lock<'_>, locks: &[Lock<'_>], identity: &Identity) -> Option<Member> {
    // The batch script doesn't look for a saved result, reserve the locks for a retry, or recognize
    // locks that the caller already holds.
    let has_result = locks.iter().any(|lock| lock.idempotent);
    let is_plain = !first.mode.is_shared() && !first.fenced && !first.asked_before;
    if !is_plain || has_result || pause(first) > 0 {
        return None;
    }

    let add_key = |keys: Command, lock| keys.name(&identity.name_of(lock), "");
    Some(Member::new(
        &ACQUIRING_ALL,
        locks.iter().fold(Command::unnamed(), add_key),
        |common| common.number(locks.len() as u64).number(millis(first.ttl)),
        |own| locks.iter().fold(own, Command::value),
    ))
}

fn share(lock: &Lock<'_>, identity: &Identity) -> Member {
    let ttl = millis(lock.ttl);
    Member::new(
        &SHARING,
        keys(lock, &["", QUEUE, RESERVATION], identity),
        |common| common.number(ttl).mode(lock.mode).number(pause(lock)),
        |own| own.value(lock),
    )
}

fn free(lock: &Lock<'_>, identity: &Identity) -> Member {
    let keys = keys(lock, &[""], identity);
    Member::new(&FREEING, keys, |common| common, |own| own.value(lock))
}

fn release(
    lock: &Lock<'_>,
    mark: Option<&MarkChange>,
    size: RequestSize,
    identity: &Identity,
) -> Option<Member> {
    match lock.save {
        None if lock.mode.is_shared() => Some(Member::new(
            &RELEASING_SHARES,
            keys(lock, &["", QUEUE, RESERVATION], identity),
            |common| common.arg(store_name(lock, identity)).mode(lock.mode),
            |own| own.value(lock),
        )),
        _ if !has_wait_flag(lock) => None,
        // A single lock without a result only runs `RELEASE` once it is known to have waiters.
        None if size == RequestSize::SeveralLocks => Some(Member::new(
            &RELEASING,
            keys(lock, &[""], identity),
            |common| common.number(1),
            |own| own.value(lock),
        )),
        Some(save) if save.result.len() < MAX_MEMBER_BYTES => {
            let mut keys = keys(lock, &["", RESULT], identity);
            if let Some(mark) = mark {
                keys = keys.name(&mark_name(&mark.key, identity), RESULT);
            }

            let key_count = keys.count() as u64;
            Some(Member::new(
                &RELEASING,
                keys,
                |common| common.number(key_count).number(millis(save.keep)),
                |own| own.value(lock).arg(save.result),
            ))
        }
        _ => None,
    }
}

/// Encodes the lock's keys that have these suffixes.
fn keys(lock: &Lock<'_>, suffixes: &[&str], identity: &Identity) -> Command {
    let name = &identity.name_of(lock);
    let add = |keys: Command, suffix: &&str| keys.name(name, suffix);
    suffixes.iter().fold(Command::unnamed(), add)
}
