//! Checks on virtual time how long a retry waits for a mark that has no `lease` field.

use std::fs;
use std::future::ready;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use distlock::LockManager;
use distlock::store::Lock;
use distlock::test_util::follow_tokio_clock;
use tokio::time::Instant;

use super::FIXTURES;
use super::dump::Dump;
use super::shop::marks::{LOST, charge};

/// The release `33a606b` rewrites a running call's mark on each renewal, and sets the mark's `ttl`
/// to the length of the lease, which was 6 s. A retry must wait for that time plus its `settle` of
/// 1 s.
#[tokio::test(start_paused = true)]
async fn a_retry_waits_for_the_lease_of_an_earlier_release_and_for_settle() {
    let dump = fs::read_to_string(Path::new(FIXTURES).join("33a606b/redis.tsv")).unwrap();
    let dump = Dump::parse(&dump);
    let is_mark = |row: &Vec<&str>| row[0] == "lock:{charge:2%25distlock.mark}:result";
    let mark = dump.rows().into_iter().find(is_mark).unwrap()[2];

    follow_tokio_clock(UNIX_EPOCH);
    let locks = LockManager::in_memory();
    let lock = Lock::new("charge:2%distlock.mark", "", Duration::from_secs(1));
    let (store, keep) = (locks.store(), Duration::from_hours(24));
    store.replace_result(lock, None, mark, keep).await.unwrap();

    let begin = Instant::now();
    let retry = charge(LOST, 500, Box::pin(ready(Ok(()))));
    assert_eq!(locks.scope(retry).await.unwrap(), "charged by today's code");
    assert_eq!(begin.elapsed().as_secs(), 7);
}
