//! Tests what keeps running, and for how long, after a `finish_on_drop` future has been dropped.

use std::sync::{Arc, Mutex};

use futures_util::future::{join, try_join};
use tokio::time::{sleep, timeout};
use tracing::field::Field;

use super::*;
use crate::sim::{facade, logs};
use crate::{Mode, OnDrop, finish_on_drop};

type Outcome = Result<(), LockError>;

const HOUR: u64 = 3_600_000;

/// A service that records how and when each step of a request ends.
#[derive(Clone)]
struct Shop {
    locks: LockManager,
    steps: Arc<Mutex<Vec<String>>>,
}

/// Records the end of a step when it is dropped.
struct Step<'a> {
    shop: &'a Shop,
    name: &'static str,
    end: &'static str,
}

impl Drop for Step<'_> {
    fn drop(&mut self) {
        let line = format!("{} {} at {:?}", self.name, self.end, age());
        self.shop.steps.lock().unwrap().push(line);
    }
}

impl Shop {
    fn new(locks: &LockManager) -> Shop {
        Shop {
            locks: locks.clone(),
            steps: Arc::default(),
        }
    }

    async fn step(&self, name: &'static str, millis: u64) -> Outcome {
        let mut step = Step {
            shop: self,
            name,
            end: "stops",
        };
        sleep(ms(millis)).await;
        step.end = "ends";
        Ok(())
    }

    /// Runs a step under a lock with the same name.
    async fn locked(&self, name: &'static str, millis: u64) -> Outcome {
        let request = self.locks.lock(name).wait(ms(HOUR));
        request.run(self.step(name, millis)).await
    }

    #[distlock::distributed_lock(key = "k", global, manager = self.locks, crate = facade)]
    async fn deposit(&self, millis: u64) -> Outcome {
        self.step("deposit", millis).await
    }

    #[distlock::distributed_lock(key = "k", global, on_drop = cancel, manager = self.locks, crate = facade)]
    #[distlock::distributed_lock(key = "limit", global, permits = 2, manager = self.locks, crate = facade)]
    async fn search(&self) -> Outcome {
        self.step("search", 2_000).await
    }

    #[distlock::distributed_lock(key = "shop", global, mode = read, manager = self.locks, crate = facade)]
    #[distlock::distributed_lock(key = "order", global, max_hold = "1m", manager = self.locks, crate = facade)]
    #[distlock::distributed_lock(key = "limit", global, wait = "1h", manager = self.locks, crate = facade)]
    async fn export(&self, millis: u64) -> Outcome {
        self.step("export", millis).await
    }

    #[distlock::once(key = "payment", global, idempotent = "1h", manager = self.locks, crate = facade)]
    async fn pay(&self) -> Outcome {
        self.step("pay", 60_000).await
    }

    /// Runs `request` in `finish_on_drop`, and drops it after one second.
    async fn hang_up<F>(&self, request: impl FnOnce(Shop) -> F)
    where
        F: Future + Send + 'static,
    {
        let request = finish_on_drop(request(self.clone()));
        assert!(timeout(ms(1_000), request).await.is_err());
    }

    /// Like [`hang_up`](Self::hang_up), but then returns the steps, once the request is gone.
    async fn steps_of<F>(&self, request: impl FnOnce(Shop) -> F) -> Vec<String>
    where
        F: Future + Send + 'static,
    {
        self.hang_up(request).await;
        self.steps().await
    }

    async fn steps(&self) -> Vec<String> {
        sleep(ms(200_000)).await;
        assert_eq!(Arc::strong_count(&self.steps), 1, "the request is left");
        self.steps.lock().unwrap().clone()
    }

    async fn is_free(&self, key: &str) -> bool {
        self.locks.status(key).await.unwrap().holders.is_empty()
    }
}

/// A hand-over to a local waiter ends the call without any wait.
#[test]
fn a_function_that_has_finished_does_not_resume_its_handler() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        shop.hang_up(async |shop| {
            drop(shop.locked("k", 2_000).await);
            shop.step("handler", 0).await
        })
        .await;

        shop.locked("k", 1_000).await.unwrap();
        assert_eq!(shop.steps().await, ["k ends at 2s", "k ends at 3s"]);
    });
}

#[test]
fn a_call_that_two_requests_share_returns_to_the_one_that_is_left() {
    scenario(async |locks, _| {
        let (shop, sharing) = (Shop::new(&locks), Shop::new(&locks));
        let call = async move { sharing.deposit(2_000).await.is_ok() };
        let call = futures_util::FutureExt::shared(call);

        let shared = call.clone();
        shop.hang_up(async |shop| join(shared, shop.locked("other", 20_000)).await)
            .await;
        sleep(ms(2_000)).await;
        assert!(call.await);
        assert_eq!(age(), ms(3_000));
    });
}

#[test]
fn a_running_function_finishes_before_the_next_holder_starts() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        shop.hang_up(async |shop| shop.deposit(2_000).await).await;
        shop.locked("k", 1_000).await.unwrap();
        assert_eq!(shop.steps().await, ["deposit ends at 2s", "k ends at 3s"]);
    });
}

#[test]
fn a_dropped_request_ends_with_its_function_and_saves_the_result() {
    scenario(async |locks, _| {
        let call = |locks: &LockManager| locks.lock("k").idempotent(ms(HOUR)).name("work");
        let shop = Shop::new(&locks);
        let steps = shop.steps_of(async move |shop| {
            call(&shop.locks).run(shop.step("work", 2_000)).await?;
            shop.step("respond", 1).await
        });

        assert_eq!(steps.await, ["work ends at 2s"]);
        call(&locks).run(hang()).await.unwrap();
    });
}

#[test]
fn a_long_poll_is_cancelled_although_it_has_run_a_locked_function() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let steps = shop.steps_of(async |shop| {
            shop.deposit(500).await?;
            shop.step("poll", HOUR).await
        });
        assert_eq!(steps.await, ["deposit ends at 500ms", "poll stops at 1s"]);
    });
}

#[test]
fn readers_and_functions_that_ask_for_it_are_cancelled() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let steps = shop.steps_of(async |shop| {
            let reader = shop.locks.lock("a").mode(Mode::Read);
            let plain = shop.locks.lock("b").on_drop(OnDrop::Cancel);
            let idempotent = shop.locks.lock("c").idempotent(ms(HOUR)).name("work");
            tokio::join!(
                shop.search(),
                reader.run(shop.step("reader", 2_000)),
                plain.run(hang()),
                idempotent.on_drop(OnDrop::Cancel).run(hang()),
            )
        });
        assert_eq!(steps.await, ["search stops at 1s", "reader stops at 1s"]);
    });
}

#[test]
fn a_function_stops_one_ttl_after_the_drop() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let steps = shop.steps_of(async |shop| shop.deposit(HOUR).await);
        assert_eq!(steps.await, ["deposit stops at 31s"]);
        assert!(shop.is_free("k").await);
    });
}

#[test]
fn a_function_with_max_hold_runs_until_then_instead() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let steps = shop.steps_of(async |shop| shop.export(HOUR).await);
        assert_eq!(steps.await, ["export stops at 60s"]);
    });
}

#[test]
fn a_function_has_no_time_limit_while_its_client_waits() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let request = finish_on_drop(async move { shop.deposit(100_000).await });
        request.await.unwrap();
    });
}

#[test]
fn a_stack_that_waits_for_a_lower_lock_is_cancelled() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let holder = locks.lock("limit").acquire().await.unwrap();
        shop.hang_up(async |shop| shop.export(1_000).await).await;

        sleep(ms(1)).await;
        assert!(shop.is_free("order").await);
        drop(holder);
        assert_eq!(shop.steps().await, [""; 0]);
    });
}

#[test]
fn a_function_can_make_nested_calls_after_the_drop() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let steps = shop.steps_of(async |shop| {
            let transfer = async {
                sleep(ms(2_000)).await;
                shop.deposit(1_000).await?;
                shop.locked("other", 1_000).await
            };
            shop.locks.lock("k").run(transfer).await
        });
        assert_eq!(steps.await, ["deposit ends at 3s", "other ends at 4s"]);
    });
}

#[test]
fn a_leader_only_stays_until_its_running_function_has_finished() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let steps = shop.steps_of(async |shop| {
            let term = |_| async {
                shop.deposit(2_000).await?;
                shop.step("lead", HOUR).await
            };
            shop.locks.lock("leader").lead(term).await
        });

        assert_eq!(steps.await, ["deposit ends at 2s"]);
        assert!(shop.is_free("leader").await);
    });
}

#[test]
fn concurrent_functions_all_finish() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let steps = shop.steps_of(async |shop| {
            try_join(shop.locked("a", 2_000), shop.locked("b", 3_000)).await
        });
        assert_eq!(steps.await, ["a ends at 2s", "b ends at 3s"]);
    });
}

#[test]
fn calls_beside_a_running_function_do_not_start_after_the_drop() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let holder = locks.lock("limit").acquire().await.unwrap();
        shop.hang_up(async |shop| {
            let late = async {
                sleep(ms(2_000)).await;
                shop.locked("late", 1).await
            };
            let waiting = try_join(shop.export(1), shop.locked("limit", 1));
            tokio::try_join!(shop.deposit(5_000), waiting, late)
        })
        .await;

        sleep(ms(1)).await;
        assert!(shop.is_free("order").await);
        drop(holder);
        assert_eq!(shop.steps().await, ["deposit ends at 5s"]);
    });
}

#[test]
fn a_cancelled_call_fails_as_soon_as_another_task_polls_it() {
    scenario(async |locks, _| {
        let (sender, moved) = tokio::sync::oneshot::channel();
        let shop = Shop::new(&locks);
        shop.hang_up(async |shop| {
            let late = async {
                sleep(ms(2_000)).await;
                let mut call = Box::pin(shop.locks.lock("late").run(work(ms(1))));
                assert!(futures_util::FutureExt::now_or_never(&mut call).is_none());
                drop(sender.send(call));
            };
            join(shop.deposit(5_000), late).await
        })
        .await;

        let error = moved.await.unwrap().await.unwrap_err();
        assert!(error.to_string().contains("was dropped"), "{error}");
        assert_eq!(age(), ms(2_000));
    });
}

/// Calls `pay` two seconds after acquiring an order's lock.
async fn check_out(shop: &Shop) -> Outcome {
    let check_out = async {
        sleep(ms(2_000)).await;
        shop.pay().await
    };
    shop.locks.lock("order").run(check_out).await?;
    shop.step("book", 1_000).await
}

#[test]
fn a_once_function_that_starts_after_the_drop_lets_the_whole_request_finish() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let steps = shop.steps_of(async |shop| check_out(&shop).await);
        assert_eq!(steps.await, ["pay ends at 62s", "book ends at 63s"]);
    });
}

#[test]
fn a_once_function_finishes_even_if_another_call_of_its_request_was_cancelled() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let _holder = locks.lock("busy").acquire().await.unwrap();
        let steps =
            shop.steps_of(async |shop| try_join(check_out(&shop), shop.locked("busy", 1)).await);
        assert_eq!(steps.await, ["pay ends at 62s"]);
    });
}

#[test]
fn a_shutdown_waits_for_the_function_but_not_for_the_rest_of_its_request() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        shop.hang_up(async |shop| {
            shop.deposit(2_000).await?;
            shop.step("poll", HOUR).await
        })
        .await;

        locks.shutdown(ms(10_000)).await;
        assert_eq!(age(), ms(2_000));
        assert_eq!(shop.steps().await, ["deposit ends at 2s"]);
    });
}

#[test]
fn only_a_function_that_is_stopped_causes_a_warning() {
    #[distlock::distributed_lock(key = "k", global, manager = locks, crate = facade)]
    async fn slow(locks: LockManager, millis: u64) -> Outcome {
        work(ms(millis)).await
    }

    let warnings = Arc::<Mutex<Vec<String>>>::default();
    let seen = warnings.clone();
    let _logs = logs::on_event(move |event| {
        event.record(&mut |_: &Field, value: &dyn std::fmt::Debug| {
            let text = format!("{value:?}");
            if text.contains("was dropped") {
                seen.lock().unwrap().push(text);
            }
        });
    });

    let hang_up = |millis| {
        scenario(async |locks, _| {
            let shop = Shop::new(&locks);
            shop.steps_of(|shop| slow(shop.locks, millis)).await;
        });
        warnings.lock().unwrap().concat()
    };
    assert_eq!(hang_up(2_000), "");
    assert!(hang_up(HOUR).contains("set `max_hold`"));
}
