//! A contender in a process of its own, which nothing disturbs that the others do in the
//! background.
//!
//! The process prints `ready`, and then answers each line with one line:
//!
//! | line | answer |
//! |---|---|
//! | `calls <tasks> <calls>` | the nanoseconds in which each task took and freed so many locks, and the p99 of a call in µs |
//! | `turns <tasks> <milliseconds> <key> [<prefix of a second key>]` | how many microseconds the tasks waited each time; negative if the wait ended after the round |
//! | `hold <count>` | how many are held now |
//! | `cpu` | the seconds of processor time so far |
//! | `drop` | nothing: all are released |
//!
//! `can't: <reason>` is an answer to all of them.

use std::io::{BufRead, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_timer::Delay;
use futures_util::future::join_all;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};
use tracing::{Instrument, info_span};

use crate::peers::{Calls, Peer, Stay};
use crate::statistics::{quantile, sorted};

/// How long the lock is kept, and how long a task pauses before it asks again.
const SECTION: Duration = Duration::from_millis(1);

/// Connects and answers, until standard input ends.
pub(crate) fn serve<P: Peer>(connect: impl Future<Output = P>) {
    // As `#[tokio::main]` makes it.
    let runtime = Runtime::new().unwrap();
    let mut party = Party {
        peer: runtime.block_on(connect),
        runtime,
        holding: None,
    };
    answer("ready");
    // What a contender fails with is told in the answer.
    std::panic::set_hook(Box::new(|_| {}));
    for line in std::io::stdin().lock().lines() {
        let line = line.unwrap();
        let words: Vec<&str> = line.split(' ').collect();
        answer(
            &party
                .answer_to(&words)
                .unwrap_or_else(|why| format!("can't: {}", reason(why))),
        );
    }
    // Nobody waits for what goes on in the background.
    std::process::exit(0);
}

fn answer(line: &str) {
    let mut stdout = std::io::stdout().lock();
    writeln!(stdout, "{line}")
        .and_then(|()| stdout.flush())
        .unwrap();
}

struct Party<P> {
    peer: P,
    runtime: Runtime,
    holding: Option<(watch::Sender<bool>, Vec<JoinHandle<()>>)>,
}

impl<P: Peer> Party<P> {
    fn answer_to(&mut self, words: &[&str]) -> Result<String, JoinError> {
        Ok(match words {
            ["calls", tasks, calls] => {
                let (begin, calls) = (Instant::now(), number(calls));
                let latencies = self.each(number(tasks), |peer, task| async move {
                    let mut calls = Calls::new(task, calls);
                    peer.calls(&mut calls).await;
                    calls.latencies
                })?;
                let nanos = begin.elapsed().as_nanos();
                format!(
                    "{nanos} {}",
                    quantile(&sorted(latencies.concat()), 0.99).unwrap_or(f64::NAN)
                )
            }
            ["turns", tasks, millis, hot, other @ ..] => {
                let contest = Arc::new(Contest {
                    hot: (*hot).to_owned(),
                    other: other.first().copied().map(str::to_owned),
                    is_taken: AtomicBool::new(false),
                    end: Instant::now() + Duration::from_millis(number(millis) as u64),
                });
                let waits = self.each(number(tasks), |peer, _| turns(peer, contest.clone()))?;
                waits
                    .concat()
                    .iter()
                    .map(|wait| format!("{wait:.0}"))
                    .collect::<Vec<_>>()
                    .join(" ")
            }
            ["hold", count] => self.hold(number(count)),
            ["cpu"] => {
                // All threads of the process, its own time and the kernel's on its behalf.
                let time = clock_gettime(ClockId::ProcessCPUTime);
                format!("{}.{:09}", time.tv_sec, time.tv_nsec)
            }
            ["drop"] => {
                let (end, holders) = self.holding.take().expect("`hold` comes first");
                end.send_replace(true);
                // Some fail with an error or a panic if their lock was lost.
                self.runtime.block_on(async {
                    for holder in holders {
                        let _ = holder.await;
                    }
                });
                String::new()
            }
            _ => unreachable!("{words:?}"),
        })
    }

    /// Has each task do something, at the same time.
    fn each<T: Send + 'static, F>(
        &self,
        tasks: usize,
        work: impl Fn(P, usize) -> F,
    ) -> Result<Vec<T>, JoinError>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let tasks: Vec<_> = (0..tasks)
            .map(|task| {
                let work = work(self.peer.clone(), task);
                self.runtime.spawn(work.instrument(info_span!("request")))
            })
            .collect();
        tasks
            .into_iter()
            .map(|task| self.runtime.block_on(task))
            .collect()
    }

    /// A hundred more every 10 ms, so that renewals are not all due at once; that would favour
    /// those who batch them.
    fn hold(&mut self, count: usize) -> String {
        let (stay, end) = Stay::begin();
        let mut holders = Vec::new();
        self.runtime.block_on(async {
            for id in 0..count {
                let (peer, stay) = (self.peer.clone(), stay.clone());
                holders.push(tokio::spawn(async move { peer.hold(id, stay).await }));
                if id % 100 == 99 {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
            let begin = Instant::now();
            while stay.held() < count && begin.elapsed() < Duration::from_secs(20) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        self.holding = Some((end, holders));
        stay.held().to_string()
    }
}

/// The keys that the tasks of one round compete for.
struct Contest {
    hot: String,
    /// The prefix of a second key, which is new for each turn.
    other: Option<String>,
    /// Whether a task in this process holds the hot key.
    is_taken: AtomicBool,
    end: Instant,
}

/// Acquires the hot key repeatedly, and returns the waits.
///
/// The last wait isn't cancelled when the round ends, so that it is measured in full.
async fn turns<P: Peer>(peer: P, contest: Arc<Contest>) -> Vec<f64> {
    let mut waits = Vec::new();
    loop {
        let asked = Instant::now();
        let held = match &contest.other {
            Some(prefix) => {
                let other = format!("{prefix}:{}", fastrand::u64(..));
                peer.acquire_pair(&contest.hot, &other).await
            }
            None => vec![peer.acquire(&contest.hot).await],
        };
        let waited = asked.elapsed().as_secs_f64() * 1e6;
        let is_in_time = Instant::now() < contest.end;
        waits.push(if is_in_time { waited } else { -waited });

        // A lock that lets in two at a time would be the fastest of all.
        let was_taken = contest.is_taken.swap(true, Ordering::SeqCst);
        assert!(!was_taken, "two have the lock");
        Delay::new(SECTION).await;
        contest.is_taken.store(false, Ordering::SeqCst);
        join_all(held.into_iter().map(P::release)).await;

        Delay::new(SECTION).await;
        if Instant::now() >= contest.end {
            return waits;
        }
    }
}

fn number(word: &str) -> usize {
    word.parse().unwrap()
}

/// What a task panicked with.
fn reason(why: JoinError) -> String {
    let panic = why.into_panic();
    let text = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or(panic.downcast_ref::<&str>().copied());
    text.unwrap_or("without a reason").to_owned()
}
