//! Tests calls with several keys, one of which is handed over within the process. The hot key is
//! `m`, so `a` and `b` sort before it, and `x` and `y` sort after it.

use futures_util::future::{join_all, try_join_all};
use tokio::time::{sleep, timeout};

use super::recorder::Recorder;
use super::several_keys::hold_until;
use super::*;
use crate::store::{
    Acquired, Answer, Boxed, Capabilities, Lock, OnWaitEvent, Released, Renewed, Reply, Shard,
    Store, StoreError,
};
use crate::{LockRequest, Mode, Release};

const WAIT: Duration = ms(5_000);

fn with_hot(locks: &LockManager, other: &str) -> LockRequest {
    locks.lock_all(["m", other]).wait(WAIT)
}

/// Runs `calls` while the hot key has a local queue. They receive the key at 10 ms.
fn behind_a_local_holder<T>(
    locks: &LockManager,
    calls: impl Future<Output = T>,
) -> impl Future<Output = T> {
    Box::pin(async {
        let guard = locks.lock("m").wait(WAIT).acquire().await.unwrap();
        let release = async {
            sleep(ms(10).saturating_sub(age())).await;
            guard.release().await.unwrap();
        };
        tokio::join!(calls, release).0
    })
}

async fn is_free(locks: &LockManager, key: &str) -> bool {
    locks.status(key).await.unwrap().holders.is_empty()
}

#[test]
fn the_hot_key_is_idle_only_before_the_first_call() {
    scenario(async |other, store| {
        let (locks, recorder) = Recorder::start(&store, true).await;
        store.delay(ms(2));

        let call = async |key| {
            let guard = with_hot(&locks, key).acquire().await.unwrap();
            let started = age();
            assert_eq!(guard.lease().key(), "m");
            assert_eq!(guard.lease().keys().count(), 2);
            sleep(ms(5)).await;
            guard.release().await.unwrap();
            started
        };
        let calls = join_all(["a", "x", "b", "y"].map(call));
        let starts = behind_a_local_holder(&locks, calls).await;
        assert_eq!(starts, [12, 17, 22, 27].map(ms));

        let requests = recorder.requests();
        let mut requests: Vec<_> = requests.split(", ").collect();
        requests.sort_unstable();
        assert_eq!(requests, ["a", "b", "m", "x", "y"]);
        drop(other.lock_all(requests).acquire().await.unwrap());
    });
}

/// Runs `count` calls that each take `time`, and returns the number of requests for their other keys.
async fn transfers(store: &TestStore, count: usize, time: Duration) -> usize {
    let (locks, recorder) = Recorder::start(store, true).await;
    store.delay(ms(1));

    let call = |index| with_hot(&locks, &format!("x{index}")).wait(ms(60_000));
    let calls = try_join_all((0..count).map(|index| call(index).run(work(time))));
    behind_a_local_holder(&locks, calls).await.unwrap();
    recorder.requests().matches('x').count()
}

/// Each call takes longer than the time for hand-overs, so no prefetch is ever used.
#[test]
fn slow_calls_waste_only_the_prefetches_of_their_first_chain() {
    scenario(async |_, store| {
        let requests = transfers(&store, 20, ms(300)).await;
        assert!(requests <= 20 + 15, "{requests}");
    });
}

/// A call without a prefetch would keep the hot key idle for another millisecond.
#[test]
fn quick_calls_keep_their_prefetches_in_later_chains() {
    scenario(async |_, store| {
        assert_eq!(transfers(&store, 160, ms(2)).await, 160);
        assert!(age() <= ms(10 + 160 * 2 + 40), "{:?}", age());
    });
}

#[test]
fn only_the_first_call_of_a_burst_has_to_merge_its_locks() {
    for others in [["a", "b", "c", "d"], ["w", "x", "y", "z"]] {
        scenario(async |other, store| {
            let (locks, recorder) = Recorder::start(&store, true).await;
            let holder = hold_until(&other, "m", 10).await;
            store.delay(ms(1));

            let calls = try_join_all(others.map(|it| with_hot(&locks, it).run(work(ms(5)))));
            tokio::join!(calls, holder).0.unwrap();

            // Each call begins with one attempt for both of its keys.
            let requests = recorder.requests();
            let for_both = requests.split(", ").filter(|keys| keys.len() == 2);
            assert_eq!(for_both.count(), others.len() + 1, "{requests}");
        });
    }
}

/// The request for `x` is in flight from 10 ms to 30 ms, and the key is offered to its call afterwards.
#[test]
fn a_prefetched_key_refuses_no_call_in_this_process() {
    let kinds: [fn(LockRequest) -> LockRequest; 6] = [
        |it| it,
        |it| it.mode(Mode::Read),
        |it| it.release(Release::Background),
        |it| it.wait(Duration::ZERO),
        |it| it.wait(ms(1)),
        |it| it.wait(WAIT),
    ];
    for (kind, at) in kinds.into_iter().flat_map(|it| [(it, 11), (it, 40)]) {
        scenario(async |locks, store| {
            let bystander = async {
                sleep(ms(9)).await;
                store.delay(ms(20));
                sleep(ms(at).saturating_sub(age())).await;

                let _guard = kind(locks.lock("x")).acquire().await.unwrap();
                assert!(age() < ms(at + 80), "{:?}", age());
            };
            let calls = try_join_all(["a", "x"].map(|it| with_hot(&locks, it).run(work(ms(200)))));
            let both = async { tokio::join!(calls, bystander).0 };
            behind_a_local_holder(&locks, both).await.unwrap();
        });
    }
}

#[test]
fn a_prefetch_that_overtakes_a_request_does_not_refuse_it() {
    scenario(async |locks, store| {
        let bystander = async {
            store.delay(ms(20));
            let restore = async {
                sleep(ms(1)).await;
                store.delay(Duration::ZERO);
            };
            tokio::join!(locks.lock("x").run(work(ms(1))), restore).0
        };
        let calls = try_join_all(["a", "x"].map(|it| with_hot(&locks, it).run(work(ms(100)))));
        let both = async { tokio::try_join!(calls, bystander) };
        behind_a_local_holder(&locks, both).await.unwrap();
    });
}

#[test]
fn the_holders_function_can_lock_a_key_that_was_prefetched_for_the_next_call() {
    scenario(async |locks, _| {
        let first = with_hot(&locks, "a").run(async {
            sleep(ms(5)).await;
            assert!(!is_free(&locks, "x").await);
            locks.lock("x").run(work(ms(5))).await
        });
        let both = async { tokio::try_join!(first, with_hot(&locks, "x").run(work(ms(5)))) };
        behind_a_local_holder(&locks, both).await.unwrap();
        assert_eq!(age(), ms(25));
    });
}

#[test]
fn a_prefetched_key_is_released_after_250_ms_even_if_its_call_is_paused() {
    scenario(async |locks, _| {
        let first = with_hot(&locks, "a").run(async {
            sleep(ms(230)).await;
            assert!(!is_free(&locks, "x").await);
            sleep(ms(20)).await;
            assert!(is_free(&locks, "x").await);
            Ok::<_, LockError>(())
        });

        let mut paused = Box::pin(with_hot(&locks, "x").acquire());
        let poll_once = async { timeout(ms(1), &mut paused).await.unwrap_err() };
        let (first, _) =
            behind_a_local_holder(&locks, async { tokio::join!(first, poll_once) }).await;
        first.unwrap();
        drop(paused.await.unwrap());
    });
}

/// A call with another `ttl` can't take the hot key over, so the key goes back to the store.
#[test]
fn prefetched_keys_are_released_when_the_hot_key_leaves_the_process() {
    scenario(async |locks, store| {
        let other = manager(&store).await;
        let rival = async {
            sleep(ms(15)).await;
            assert!(!is_free(&other, "x").await);
            let _hot = other.lock("m").wait(WAIT).acquire().await?;
            sleep(ms(1)).await;
            other.lock("x").run(work(ms(50))).await
        };

        let calls = async {
            tokio::try_join!(
                with_hot(&locks, "a").run(work(ms(10))),
                locks.lock("m").ttl(ms(9_000)).wait(WAIT).run(work(ms(10))),
                with_hot(&locks, "x").run(work(ms(10))),
                rival,
            )
        };
        behind_a_local_holder(&locks, calls).await.unwrap();
    });
}

#[test]
fn a_dropped_waiter_releases_its_prefetched_key() {
    // The request is in flight at 15 ms, and the key is offered to its call at 50 ms.
    for dropped_at in [15, 50] {
        scenario(async |locks, store| {
            let dropped = async {
                sleep(ms(9)).await;
                store.delay(ms(20));
                let call = with_hot(&locks, "x").acquire();
                assert!(timeout(ms(dropped_at - 9), call).await.is_err());

                sleep(ms(40)).await;
                assert!(is_free(&locks, "x").await);
            };
            let first = with_hot(&locks, "a").run(work(ms(200)));
            let both = async { tokio::join!(first, dropped).0 };
            behind_a_local_holder(&locks, both).await.unwrap();
        });
    }
}

#[test]
fn calls_with_the_same_keys_keep_their_order_and_the_hot_key() {
    for key in ["a", "x"] {
        scenario(async |_, store| {
            let (locks, recorder) = Recorder::start(&store, true).await;
            store.delay(ms(1));

            let call = async |()| {
                let body = async { work(ms(5)).await.map(|()| age()) };
                with_hot(&locks, key).run(body).await.unwrap()
            };
            let ends = behind_a_local_holder(&locks, join_all([(); 4].map(call))).await;
            assert!(ends.is_sorted() && age() < ms(50), "{ends:?}");
            assert_eq!(recorder.requests().matches('m').count(), 1);
        });
    }
}

/// Keeping a hot key that doesn't sort first could deadlock with the holder of the other key.
#[test]
fn a_call_whose_other_key_is_busy_keeps_the_hot_key_only_if_that_sorts_first() {
    for (busy, next_ends) in [("a", 15), ("x", 110)] {
        scenario(async |other, store| {
            let locks = manager(&store).await;
            let holder = async {
                hold_until(&other, busy, 100).await.await;
                Ok(())
            };

            let first = with_hot(&locks, busy).run(work(ms(5)));
            let next = with_hot(&locks, "y").run(async { work(ms(5)).await.map(|()| age()) });
            let calls = async { tokio::try_join!(holder, first, next) };
            let ((), (), ended) = behind_a_local_holder(&locks, calls).await.unwrap();
            assert_eq!(ended, ms(next_ends));
        });
    }
}

#[test]
fn a_call_that_gives_up_names_the_busy_key() {
    for busy in ["a", "x"] {
        scenario(async |other, store| {
            let locks = manager(&store).await;
            let _holder = other.lock(busy).acquire().await.unwrap();

            let outcome = behind_a_local_holder(&locks, with_hot(&locks, busy).acquire()).await;
            assert!(matches!(outcome, Err(LockError::Busy { key, .. }) if key == busy));
            assert_eq!(age(), WAIT);
            drop(locks.lock("m").acquire().await.unwrap());
        });
    }
}

#[test]
fn the_loss_of_either_key_stops_the_function() {
    for (key, lost) in [("a", "a"), ("a", "m"), ("x", "m"), ("x", "x")] {
        scenario(async |locks, store| {
            let call = with_hot(&locks, key).run(async {
                sleep(ms(60_000)).await;
                assert!(store.lose(lost));
                hang().await
            });
            let outcome = behind_a_local_holder(&locks, call).await;
            assert!(matches!(outcome, Err(LockError::Lost { key, .. }) if key == lost));
            drop(locks.lock_all(["m", key]).acquire().await.unwrap());
        });
    }
}

#[test]
fn the_release_after_a_hand_over_reports_the_loss_of_the_other_key() {
    scenario(async |_, store| {
        // Unlike the test store itself, the recorder doesn't announce a loss.
        let (locks, _) = Recorder::start(&store, true).await;
        let first = with_hot(&locks, "x").run(async {
            assert!(store.lose("x"));
            work(ms(5)).await
        });
        let both = async { tokio::join!(first, with_hot(&locks, "y").run(work(ms(5)))) };
        let (first, second) = behind_a_local_holder(&locks, both).await;
        assert!(matches!(first, Err(LockError::Lost { key, .. }) if key == "x"));
        second.unwrap();
    });
}

/// Otherwise, every call in the chain would do its work without a lock, and then fail.
#[test]
fn a_release_that_finds_the_other_key_lost_stops_a_chain_whose_hot_key_is_lost_too() {
    scenario(async |_, store| {
        let (locks, _) = Recorder::start(&store, true).await;
        store.delay(ms(1));
        let first = with_hot(&locks, "a").run(async {
            sleep(ms(5)).await;
            assert!(["a", "m", "x", "y"].iter().all(|key| store.lose(key)));
            Ok::<_, LockError>(())
        });
        let second = loss(with_hot(&locks, "x").run(work(ms(50))));
        let third = with_hot(&locks, "y").run(work(ms(50)));

        let all = async { tokio::join!(first, second, third) };
        let (first, (_, stopped), third) = behind_a_local_holder(&locks, all).await;
        assert!(matches!(first, Err(LockError::Lost { .. })));
        assert!(stopped < ms(25), "{stopped:?}");
        third.unwrap();
    });
}

#[test]
fn however_a_call_ends_it_releases_only_its_other_key() {
    #[derive(Clone, Copy)]
    enum Ending {
        Released,
        InBackground,
        Dropped,
        ReleaseFails,
        ReplyIsLost,
    }
    use Ending::{Dropped, InBackground, ReleaseFails, Released, ReplyIsLost};

    for ending in [Released, InBackground, Dropped, ReleaseFails, ReplyIsLost] {
        for key in ["a", "x"] {
            scenario(async |locks, store| {
                let first = async {
                    let request = with_hot(&locks, key);
                    let body = async {
                        sleep(ms(5)).await;
                        match ending {
                            Dropped => hang().await?,
                            ReleaseFails => store.fail(1),
                            ReplyIsLost => store.drop_replies(1),
                            Released | InBackground => {}
                        }
                        Ok::<_, LockError>(())
                    };
                    let _ = match ending {
                        InBackground => Ok(request.release(Release::Background).run(body).await),
                        _ => timeout(ms(20), request.run(body)).await,
                    };
                };
                let next = with_hot(&locks, "y").run(async {
                    assert!(age() <= ms(20));
                    sleep(ms(20_000)).await;
                    assert!(is_free(&locks, key).await);
                    Ok::<_, LockError>(())
                });

                let both = async { tokio::join!(first, next).1 };
                behind_a_local_holder(&locks, both).await.unwrap();
            });
        }
    }
}

/// The other key is released only after the last write of the mark.
#[cfg(feature = "idempotent")]
#[test]
fn the_other_key_of_a_dropped_attempt_does_not_refuse_the_next_call() {
    scenario(async |locks, store| {
        let first = async {
            let once = locks.lock("x").idempotent(ms(60_000)).name("work");
            let attempt = Box::pin(once.at_most_once().run(hang()));
            let call = Box::pin(with_hot(&locks, "x").run(attempt));
            timeout(ms(100), call).await.unwrap_err();
            locks.lock("x").run(work(ms(1))).await
        };
        let slow_down = async {
            sleep(ms(50)).await;
            store.delay(ms(5));
            with_hot(&locks, "y").run(work(ms(100))).await
        };

        let both = async { tokio::try_join!(first, slow_down) };
        behind_a_local_holder(&locks, both).await.unwrap();
    });
}

/// The first renewal is sent between 100 ms and 200 ms, and finds the other key released.
#[test]
fn a_late_renewal_of_the_other_key_does_not_stop_the_next_holder() {
    scenario(async |locks, store| {
        let request = |key| with_hot(&locks, key).ttl(ms(600));
        let first = request("x").run(async {
            sleep(ms(50)).await;
            store.delay(ms(150));
            sleep(ms(205).saturating_sub(age())).await;
            store.delay(Duration::ZERO);
            Ok::<_, LockError>(())
        });

        let holder = locks.lock("m").ttl(ms(600)).wait(WAIT).run(work(ms(10)));
        tokio::try_join!(holder, first, request("y").run(work(ms(1_000)))).unwrap();
    });
}

#[test]
fn a_fenced_call_still_gets_one_token_for_all_its_keys() {
    scenario(async |locks, _| {
        let mut earlier = None;
        for _ in 0..5 {
            let guard = locks.lock("x").fencing_token(true).acquire().await.unwrap();
            earlier = guard.lease().fencing_token();
            guard.release().await.unwrap();
        }

        let call = with_hot(&locks, "x").fencing_token(true).acquire();
        let guard = behind_a_local_holder(&locks, call).await.unwrap();
        assert!(guard.lease().fencing_token() > earlier && earlier.is_some());
    });
}

/// A cluster in which one key is on a node that is unreachable.
#[derive(Debug)]
struct TwoNodes {
    inner: TestStore,
    down: &'static str,
}

impl TwoNodes {
    async fn start(inner: &TestStore, down: &'static str) -> LockManager {
        let store = TwoNodes {
            inner: inner.clone(),
            down,
        };
        LockManager::builder().store(store).build().await.unwrap()
    }

    fn reach(&self, lock: &Lock<'_>) -> Result<(), StoreError> {
        if lock.key == self.down {
            return Err(StoreError::transient("connection refused"));
        }
        Ok(())
    }
}

impl Store for TwoNodes {
    fn capabilities(&self, key: &str) -> Capabilities<'_> {
        let node = u64::from(key == self.down);
        Capabilities::standalone(self).with_shard(Shard::new(node, 64))
    }

    fn ping<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, ()> {
        Box::pin(async move { self.reach(&lock) })
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Reply<'a, Acquired> {
        Box::pin(async move {
            for (index, lock) in locks.iter().enumerate() {
                self.reach(lock).map_err(|error| error.at(index))?;
            }
            self.inner.acquire(locks).await
        })
    }

    fn wait<'a>(&'a self, lock: Lock<'a>, report: OnWaitEvent<'a>) -> Option<Reply<'a, Acquired>> {
        self.reach(&lock).ok()?;
        self.inner.wait(lock, report)
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        self.inner.renew(locks, answer)
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        self.inner.release(locks, answer)
    }
}

#[test]
fn a_call_whose_other_key_is_unreachable_does_not_keep_the_hot_key() {
    for (down, is_outage_known) in [("a", true), ("x", true), ("a", false), ("x", false)] {
        scenario(async |_, store| {
            let locks = TwoNodes::start(&store, down).await;
            if is_outage_known {
                locks.lock(down).acquire().await.unwrap_err();
                sleep(ms(2_000)).await;
            }

            let started = age();
            let next = with_hot(&locks, "y").run(async { work(ms(5)).await.map(|()| age()) });
            let calls = async { tokio::join!(with_hot(&locks, down).acquire(), next) };
            let (failed, ended) = behind_a_local_holder(&locks, calls).await;

            assert!(matches!(failed, Err(LockError::Store { .. })), "{failed:?}");
            assert!(
                matches!(ended, Ok(at) if at < started + ms(100)),
                "{down}, {is_outage_known}: {ended:?}"
            );
        });
    }
}

/// A writer that waited for `m` before `a` would keep out the readers that `a`'s holder starts.
#[test]
fn a_key_that_readers_are_acquiring_is_not_hot() {
    scenario(async |locks, store| {
        let _earlier = locks.lock("a").acquire().await.unwrap();
        store.delay(ms(2));

        let read = || locks.lock("m").mode(Mode::Read).wait(ms(500)).acquire();
        let readers = async {
            let _first = read().await.unwrap();
            sleep(ms(100)).await;
            drop(read().await.unwrap());
        };
        let ((), writer) = tokio::join!(readers, with_hot(&locks, "a").acquire());
        assert!(matches!(writer, Err(LockError::Busy { key, .. }) if key == "a"));
    });
}

#[test]
fn the_guard_of_an_expired_lock_does_not_make_its_key_hot() {
    scenario(async |locks, _| {
        let expiring = locks.lock("m").ttl(ms(100)).watchdog(false).wait(WAIT);
        let _expired = expiring.acquire().await.unwrap();
        sleep(ms(200)).await;
        assert!(is_free(&locks, "m").await);

        let call = locks.lock_all(["m", "x"]).wait(ms(500));
        drop(call.acquire().await.unwrap());
    });
}

/// Makes two callers take turns in holding `key` for `time`, during the first 3 s.
async fn keep_busy(locks: &LockManager, key: &str, time: Duration) {
    let caller = async || {
        while age() < ms(3_000) {
            locks.lock(key).wait(WAIT).run(work(time)).await.unwrap();
        }
    };
    tokio::join!(caller(), caller());
}

/// One pass through the queue of `m` takes 800 ms, and `a` is always busy in another process.
#[test]
fn a_call_whose_earlier_key_is_busy_waits_for_the_hot_key_only_once() {
    scenario(async |other, store| {
        let locks = manager(&store).await;
        let call = async {
            sleep(ms(1)).await;
            let request = locks.lock_all(["a", "m"]).wait(ms(1_300));
            request.run(work(ms(1))).await
        };

        let (outcome, (), ()) = tokio::join!(
            call,
            keep_busy(&locks, "m", ms(400)),
            keep_busy(&other, "a", ms(7)),
        );
        outcome.unwrap();
    });
}
