//! Tests that leases still work when the wall clock of a client or of the server jumps.

use distlock::store::{Acquired, Lock, LockMode, Renewed};
use harness::faketime::FakeClock;

use super::*;

/// Runs as a child process: holds a lock in each mode, and reports its wall clock for each line of
/// input.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn hold_all_modes(arguments: &[&str]) {
    let manager = connect(arguments[0]).await;
    let guards = join_all(
        Mode::ALL.map(|mode| hold(mode.lock(&manager, &format!("{mode:?}")).ttl(SHORT_TTL))),
    )
    .await;
    for _ in std::io::stdin().lines() {
        assert!(
            guards
                .iter()
                .all(|guard| guard.lease().is_held() && guard.lease().remaining() <= SHORT_TTL)
        );
        emit("time", std::time::UNIX_EPOCH.elapsed().unwrap().as_secs());
    }
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_client_clock_jump_does_not_affect_leases() {
    let (server, clock) = (Server::start().await, FakeClock::new());
    let environment = clock.environment();
    let environment: Vec<_> = environment
        .iter()
        .map(|(name, value)| (*name, value.as_str()))
        .collect();
    let child = Child::spawn_with("clocks: hold", &[&server.url()], &environment).await;
    for offset in [-3_600, 3_600, 0] {
        clock.jump_to(offset);
        child.say("");
        let theirs: i64 = child.event("time").await.parse().unwrap();
        assert!(
            (theirs - offset).abs_diff(time(&server).await / 1_000) < 600,
            "the clock didn't jump"
        );
        join_all(
            Mode::ALL
                .map(|mode| format!("{mode:?}"))
                .iter()
                .map(async |key| {
                    until_renewed(&server, key).await;
                    assert!(server.pttl(&redis_key(key)).await < 60_000);
                }),
        )
        .await;
    }
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_renewal_uses_the_new_time_after_the_server_clock_is_set_back() {
    let clock = FakeClock::new();
    let server = Server::options().clock(&clock).start().await;
    let manager = owned(&server, "one").await;
    for (hours, mode) in (1..).zip([LockMode::Exclusive, LockMode::Read, LockMode::Permits(2)]) {
        let mut lock = Lock::new("k", "00000000-0000-4000-8000-000000000000", SHORT_TTL);
        (lock.mode, lock.timeout) = (mode, LONG);
        assert!(matches!(
            manager.store().acquire(&[lock]).await.unwrap(),
            Acquired::Granted(_)
        ));
        clock.jump_to(-3_600 * hours);
        manager
            .store()
            .renew(&[lock], &|_, answer| {
                assert_eq!(answer.unwrap(), Renewed::Extended, "{mode:?}");
            })
            .await;
        // If the lock's expiry were still based on the time before the jump, this call would have
        // to wait for an hour.
        lock_and_release(&manager, "k").await;
    }
}

/// Inside a script, Redis uses the current time when it sets an expiry, but uses the script's start
/// time when it checks whether a key has expired.
#[tokio::test]
async fn keys_still_expire_if_the_clock_is_set_back_during_a_script() {
    const SHARES: &str = include_str!(
        "../../../../distlock-runtime/src/builtin/redis/protocol/scripts/parts/shares.lua"
    );
    const ADMISSION: &str = include_str!(
        "../../../../distlock-runtime/src/builtin/redis/protocol/scripts/parts/admission.lua"
    );
    let clock = FakeClock::new();
    let server = Server::options()
        .clock(&clock)
        .directive("lua-time-limit", "1")
        .start()
        .await;
    let script = format!(
        "{SHARES}
        {ADMISSION}
        local begin = milliseconds()
        set_share('k', 'r', 'ours', 60000, begin)
        while milliseconds() >= begin do end
        set_share('k', 'r', 'ours', 60000, milliseconds())
        return redis.call('PTTL', 'k')"
    );
    let (eval, ping) = (cmd("EVAL").arg(script).arg(0).clone(), cmd("PING"));
    let is_busy = async || {
        server
            .query::<()>(&ping)
            .await
            .is_err_and(|error| error.code() == Some("BUSY"))
    };
    let (remaining, ()) = tokio::join!(server.query::<i64>(&eval), async {
        eventually("the script to run", is_busy).await;
        clock.jump_to(-3_600);
    });
    assert_ne!(remaining.unwrap(), -1);
}
