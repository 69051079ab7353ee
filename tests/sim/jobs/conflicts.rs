//! Tests that a conflict between two writers of a job's records isn't mistaken for a failure.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use tracing::Level;

use super::traps::{hourly, script};
use super::*;
use crate::sim::logs::on_event;

#[test]
fn replicas_that_start_together_log_no_warning() {
    let count = Arc::new(AtomicUsize::new(0));
    let warnings = count.clone();
    let _subscriber = on_event(move |event| {
        if *event.metadata().level() == Level::WARN {
            warnings.fetch_add(1, Ordering::Relaxed);
        }
    });

    script(async |world| {
        let joining = (0..8).map(|name| world.join(name, hourly(), SECOND));
        futures_util::future::join_all(joining).await;
        assert_eq!(world.dues_at(65).await, [60]);
    });
    assert_eq!(count.load(Ordering::Relaxed), 0);
}

#[test]
fn a_command_that_was_not_polled_for_minutes_retries_after_a_conflict() {
    for polls in 1..=4 {
        script(async |world| {
            world.join(0, hourly(), SECOND).await;
            until(MINUTE).await;

            let commands = world.operate(async move |locks| {
                let mut paused = pin!(locks.pause_job("job", Some(HOUR)));
                let mut left = polls;
                let early = poll_fn(|cx| {
                    left -= 1;
                    match paused.as_mut().poll(cx) {
                        Poll::Ready(outcome) => Poll::Ready(Some(outcome)),
                        Poll::Pending if left == 0 => Poll::Ready(None),
                        Poll::Pending => Poll::Pending,
                    }
                });
                if let Some(outcome) = early.await {
                    return outcome;
                }

                sleep(2 * MINUTE).await;
                locks.pause_job("job", None).await?;
                paused.await
            });
            commands.await.unwrap();
        });
    }
}
