//! Tests what happens to locks when the sentinels perform a failover.

use super::*;

/// A ttl that is longer than a failover takes, even if the sentinels have to repeat their vote.
const LEASE: Duration = Duration::from_secs(36);

#[rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn leases_results_and_waiters_survive_a_failover(
    #[values(Fall::Killed, Fall::Frozen, Fall::Commanded)] fall: Fall,
) {
    let guarded = Guarded::start(1).await;
    let manager = connect_fail_fast(&guarded.url()).await;
    let (call, _reader) = (
        Call::holding(&manager, "k", LEASE).await,
        hold(Read.lock(&manager, "r").ttl(LEASE)).await,
    );
    pay(manager.lock("paid").wait(LONG), 1).await.unwrap();
    let mut contenders = Contenders::start(&guarded.url(), "k").await;
    guarded.replicated().await;
    let successor = guarded.fall(fall).await;
    tokio::join!(until_renewed(successor, "k"), until_renewed(successor, "r"));
    assert_eq!(contenders.turns(), 0, "two holders at once");
    eventually("the waiter to subscribe again", async || {
        !channels(successor).await.is_empty()
    })
    .await;
    call.finished().await.unwrap();
    contenders.take_turns(5).await;
    assert_eq!(pay(manager.lock("paid").wait(LONG), 2).await.unwrap(), 1);
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_failover_is_noticed_despite_a_frozen_sentinel() {
    events::capture_logs();
    let guarded = Guarded::start(1).await;
    let manager = connect_fail_fast(&guarded.url()).await;
    guarded.servers[1]
        .config("maxmemory-policy", "allkeys-lru")
        .await;
    guarded.sentinels[0].freeze();
    let successor = guarded.fall(Fall::Killed).await;
    until_moved(&manager, successor).await;
    let is_checked = async || {
        events::logs_containing(Level::WARN, &successor.address())
            .concat()
            .contains("allkeys-lru")
    };
    eventually("a warning about the new primary", is_checked).await;
}

/// Runs as a child process: acquires a lock as soon as it reads a line.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn lock_on_input(arguments: &[&str]) {
    let manager = connect_fail_fast(arguments[0]).await;
    emit("ready", "");
    std::io::stdin().lines().next();
    std::mem::forget(hold(manager.lock("k")).await);
    emit("done", "");
}

/// The client must switch to the new primary even though its connection to the old one still works.
#[rstest]
#[case::idle_client(Fall::Commanded, false)]
#[case::thawed_primary(Fall::Frozen, false)]
#[case::paused_client(Fall::Commanded, true)]
#[tokio::test]
#[ignore = "races a clock"]
async fn no_lock_is_written_to_the_old_primary(#[case] fall: Fall, #[case] is_paused: bool) {
    let guarded = with_stubborn_primary().await;
    let child = Child::spawn("sentinel: lock on input", &[&guarded.url()]).await;
    child.event("ready").await;
    if is_paused {
        child.stop();
    }
    let successor = guarded.fall(fall).await;
    guarded.names(successor).await;
    // A lock manager caches the sentinels' answer for two seconds, so wait for longer than that.
    sleep(Duration::from_millis(2_500)).await;
    guarded.primary().thaw();
    child.say("");
    child.cont();
    child.event("done").await;
    assert!(
        guarded.primary().is_primary().await && !guarded.primary().exists(&redis_key("k")).await
    );
    assert!(successor.exists(&redis_key("k")).await);
}

/// A failover loses any data that hadn't reached the replica, including the lock. The holder's
/// function is then stopped at its next renewal.
#[tokio::test]
async fn an_unreplicated_lock_is_lost_but_tokens_still_increase() {
    let guarded = Guarded::start(1).await;
    let manager = connect(&guarded.url()).await;
    // Cut off the replica by making it send a password, which the primary rejects because it has
    // none.
    guarded.servers[1].config("masterauth", "none").await;
    guarded.primary().kill_clients("replica").await;
    let cut = || async {
        guarded
            .primary()
            .info("replication")
            .await
            .unwrap()
            .contains("connected_slaves:0\r")
    };
    eventually("the replica to be cut off", cut).await;
    let call = Call::holding(&manager, "k", LEASE).await;
    let fenced = manager
        .lock("fenced")
        .fencing_token(true)
        .acquire()
        .await
        .unwrap();
    let token = fenced.lease().fencing_token().unwrap();
    guarded.fall(Fall::Killed).await;
    assert_eq!(call.ended().await.unwrap_err().lost(), LostReason::Gone);
    let another = connect(&guarded.url()).await;
    let fenced = another
        .lock("fenced")
        .fencing_token(true)
        .retry(100)
        .acquire()
        .await
        .unwrap();
    assert!(
        fenced.lease().fencing_token().unwrap() > token,
        "the token of a lost lock was given again"
    );
}
