//! The timeout for connecting.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// TLS and a login take fewer round trips than this.
const MOST_ROUND_TRIPS: u32 = 8;

/// Awaits a handshake of several round trips. Returns `None` once the server has been silent for `time`. So a dead server costs `time`, and a
/// slow one can still be connected to.
///
/// Each wake-up counts as an answer, so nothing else may share the waker.
pub(super) async fn handshake<F: Future>(time: Duration, steps: F) -> Option<F::Output> {
    let end = Instant::now() + time * MOST_ROUND_TRIPS;
    let mut steps = pin!(steps);
    let mut silence = pin!(sleep(time));
    poll_fn(|cx| {
        if let Poll::Ready(output) = steps.as_mut().poll(cx) {
            return Poll::Ready(Some(output));
        }
        if silence.as_mut().poll(cx).is_ready() {
            return Poll::Ready(None);
        }
        silence.as_mut().reset(end.min(Instant::now() + time));
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_answer_has_the_whole_timeout() {
        for (answers, succeeds, seconds) in [(&[2, 2, 2][..], true, 6), (&[2, 4], false, 5), (&[2; 20], false, 24)] {
            let begin = Instant::now();
            let steps = async {
                for answer in answers {
                    sleep(Duration::from_secs(*answer)).await;
                }
            };
            let outcome = handshake(Duration::from_secs(3), steps).await;
            assert_eq!((outcome.is_some(), begin.elapsed().as_secs()), (succeeds, seconds), "{answers:?}");
        }
    }
}
