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

    #[distlock::once(key = "payment", global, idempotent = "1h", skip(self), manager = self.locks, crate = facade)]
    async fn pay(&self) -> Outcome {
        self.step("pay", 60_000).await
    }

    #[distlock::distributed_lock(key = "order:<id>", idempotent = "1h", skip(self, millis), manager = self.locks, crate = facade)]
    async fn place(&self, id: u32, millis: u64) -> Outcome {
        self.step("place", millis).await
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
fn a_handler_is_cancelled_at_its_first_wait_after_its_function() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        shop.hang_up(async |shop| {
            drop(shop.locked("k", 2_000).await);
            shop.step("handler", 500).await
        })
        .await;

        shop.locked("k", 1_000).await.unwrap();
        let expected = ["k ends at 2s", "handler stops at 2s", "k ends at 3s"];
        assert_eq!(shop.steps().await, expected);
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
fn a_handler_commits_the_work_of_a_saved_result_whenever_its_client_leaves() {
    for (millis, expected) in [
        (2_000, ["place ends at 2s", "commit ends at 3s"]),
        (500, ["place ends at 500ms", "commit ends at 1.5s"]),
        (100_000, ["place ends at 100s", "commit ends at 101s"]),
    ] {
        scenario(async |locks, _| {
            let shop = Shop::new(&locks);
            let steps = shop.steps_of(async move |shop| {
                shop.place(1, millis).await?;
                shop.step("commit", 1_000).await
            });

            assert_eq!(steps.await, expected);
            shop.place(1, 2 * 24 * HOUR).await.unwrap();
        });
    }
}

#[test]
fn a_handler_commits_even_if_its_function_never_waits_or_asks_to_be_cancelled() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let steps = shop.steps_of(async |shop| {
            let request = shop.locks.lock("k").idempotent(ms(HOUR)).name("work");
            let work = std::future::ready(Outcome::Ok(()));
            request.on_drop(OnDrop::Cancel).run(work).await?;
            shop.step("commit", 2_000).await
        });
        assert_eq!(steps.await, ["commit ends at 2s"]);
    });
}

#[test]
fn a_handler_commits_a_result_from_inside_a_function_that_would_finish_without_it() {
    for is_wrapped in [false, true] {
        scenario(async |locks, _| {
            let shop = Shop::new(&locks);
            let steps = shop.steps_of(async move |shop| {
                let (cart, inner) = (shop.locks.lock("cart"), shop.clone());
                let check_out = async move {
                    sleep(ms(2_000)).await;
                    inner.place(1, 1_000).await
                };

                if is_wrapped {
                    finish_on_drop(cart.run(check_out)).await?;
                } else {
                    cart.on_drop(OnDrop::Finish).run(check_out).await?;
                }
                shop.step("commit", 1_000).await
            });
            assert_eq!(steps.await, ["place ends at 3s", "commit ends at 4s"]);
        });
    }
}

#[test]
fn a_function_with_on_drop_finish_outlives_the_time_limit_of_its_request() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let steps = shop.steps_of(async |shop| {
            let inner = shop.clone();
            let work = async move { inner.step("work", 100_000).await };
            shop.locks.lock("k").on_drop(OnDrop::Finish).run(work).await
        });
        assert_eq!(steps.await, ["work ends at 100s"]);
    });
}

#[test]
fn a_batch_finishes_if_its_client_leaves_during_the_first_call() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let steps = shop.steps_of(async |shop| {
            for id in 0..8 {
                shop.place(id, 10_000).await?;
            }
            shop.step("commit", 1_000).await
        });

        let steps = steps.await;
        assert_eq!(steps[7..], ["place ends at 80s", "commit ends at 81s"]);
    });
}

#[test]
fn a_shutdown_waits_for_the_commit_after_a_saved_result() {
    for millis in [500, 2_000] {
        scenario(async |locks, _| {
            let shop = Shop::new(&locks);
            shop.hang_up(async move |shop| {
                shop.place(1, millis).await?;
                shop.locked("ledger", 1_000).await?;
                shop.step("commit", 1_000).await
            })
            .await;

            locks.shutdown(ms(10_000)).await;
            assert_eq!(age(), ms(millis + 2_000));
            assert!(shop.steps().await[2].starts_with("commit ends"));
        });
    }
}

#[test]
fn a_replay_does_not_keep_its_request_running() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        Shop::new(&locks).place(1, 0).await.unwrap();
        let steps = shop.steps_of(async |shop| {
            shop.place(1, 0).await?;
            shop.step("poll", HOUR).await
        });
        assert_eq!(steps.await, ["poll stops at 1s"]);
    });
}

/// The mutex is a database row, which each transaction locks from its update until its commit.
#[test]
fn a_finished_function_returns_so_that_its_transaction_blocks_no_other() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let steps = shop.steps_of(async |shop| {
            let row = tokio::sync::Mutex::new(());
            let transaction = async |name| {
                let update = async {
                    let row = row.lock().await;
                    shop.step(name, 2_000).await.map(|()| row)
                };
                shop.locks.lock(name).run(update).await.map(drop)
            };
            try_join(transaction("a"), transaction("b")).await
        });
        assert_eq!(steps.await, ["a ends at 2s", "b ends at 4s"]);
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
            tokio::join!(
                shop.search(),
                reader.run(shop.step("reader", 2_000)),
                plain.run(hang()),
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

        assert_eq!(steps.await, ["deposit ends at 2s", "lead stops at 2s"]);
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
fn a_function_that_starts_after_the_drop_has_its_own_time_limit() {
    for (millis, expected) in [(25_000, "late ends at 45s"), (HOUR, "late stops at 50s")] {
        scenario(async |locks, _| {
            let shop = Shop::new(&locks);
            let steps = shop.steps_of(async move |shop| {
                let late = async {
                    sleep(ms(20_000)).await;
                    shop.locked("late", millis).await
                };
                try_join(shop.deposit(21_000), late).await
            });
            assert_eq!(steps.await, ["deposit ends at 21s", expected]);
        });
    }
}

#[test]
fn a_function_gets_no_more_time_from_one_that_has_finished() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let steps =
            shop.steps_of(async |shop| try_join(shop.export(5_000), shop.deposit(HOUR)).await);
        assert_eq!(steps.await, ["export ends at 5s", "deposit stops at 31s"]);
    });
}

#[test]
fn nested_calls_do_not_extend_the_time_limit_of_their_caller() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let steps = shop.steps_of(async |shop| {
            let batch = async {
                for _ in 0..100 {
                    shop.deposit(20_000).await?;
                }
                Outcome::Ok(())
            };
            shop.locks.lock("k").run(batch).await
        });
        assert_eq!(steps.await, ["deposit ends at 20s", "deposit stops at 31s"]);
    });
}

#[test]
fn a_waiting_call_is_cancelled_when_the_last_function_has_finished() {
    scenario(async |locks, _| {
        let shop = Shop::new(&locks);
        let holder = locks.lock("limit").acquire().await.unwrap();
        shop.hang_up(async |shop| try_join(shop.deposit(5_000), shop.export(1)).await)
            .await;

        sleep(ms(4_001)).await;
        assert!(shop.is_free("order").await);
        drop(holder);
        assert_eq!(shop.steps().await, ["deposit ends at 5s"]);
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
        let expected = ["deposit ends at 2s", "poll stops at 2s"];
        assert_eq!(shop.steps().await, expected);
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
