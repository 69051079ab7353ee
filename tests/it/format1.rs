//! Runs the current library against data written by distlock 0.1.0, in `tests/fixtures/format-1`.

/// Declares the tests that every store must pass. `$load` returns the store's [`Fixture`] and the
/// server, which must be kept alive.
macro_rules! store_tests {
    ($load:expr) => {
        store_tests!($load;
            records::results_saved_by_annotated_functions_are_replayed,
            records::results_saved_by_manual_calls_are_replayed,
            records::a_saved_serialization_error_is_replayed,
            records::a_call_with_a_different_fingerprint_is_rejected,
            records::a_call_from_a_different_function_is_rejected,
            records::a_call_with_a_different_list_of_keys_is_rejected,
            records::a_call_runs_again_after_forget_deletes_its_old_result,
            locks::exclusive_lock_excludes_every_mode,
            locks::old_read_locks_block_everything_but_other_readers,
            locks::permits_held_by_the_old_version_count_toward_the_limit,
            locks::locks_held_by_the_old_version_are_listed,
            locks::revoked_locks_still_block_other_callers,
            locks::fencing_tokens_keep_increasing_after_an_upgrade,
        );
    };
    ($load:expr; $($module:ident::$test:ident,)*) => {
        $(#[tokio::test]
        async fn $test() {
            let (fixture, _server) = $load.await;
            fixture.locks.scope(Box::pin(crate::format1::$module::$test(&fixture))).await;
        })*
    };
}

mod locks;
#[cfg(feature = "postgres")]
mod postgres;
mod records;
mod redis;
mod shop;

use std::time::{Duration, SystemTime};

use distlock::LockManager;

const HOUR: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);

/// When the fixtures were written, as a duration since the Unix epoch.
const WRITTEN: Duration = Duration::from_secs(1_798_177_296);

/// A store that has been loaded with a fixture.
struct Fixture {
    locks: LockManager,
    #[cfg(feature = "postgres")]
    url: String,
    /// The last fencing token that was issued for the key named `fenced`.
    last_fence: u64,
}

impl Fixture {
    async fn connect(url: String, last_fence: u64) -> Fixture {
        let builder = LockManager::builder()
            .url(&url)
            .ttl(DAY)
            .connect_timeout(HOUR)
            .command_timeout(HOUR);
        Fixture {
            locks: builder.build().await.unwrap(),
            #[cfg(feature = "postgres")]
            url,
            last_fence,
        }
    }
}

/// Returns the number of milliseconds to add to each timestamp in a fixture, so that none of its
/// data has expired.
///
/// The shift also moves the fencing counters half a day ahead of the server's clock. Otherwise the
/// clock alone would produce higher tokens, and the tests would pass even if the counters were
/// never read.
fn time_shift() -> i64 {
    let millis = |time: Duration| i64::try_from(time.as_millis()).unwrap();
    millis(SystemTime::UNIX_EPOCH.elapsed().unwrap() + DAY / 2) - millis(WRITTEN)
}
