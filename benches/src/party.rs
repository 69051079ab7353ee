//! Runs a contender in its own process, so that the other contenders' background work can't disturb
//! it.
//!
//! The process prints `ready`, and then reads one command per line and prints a one-line answer:
//!
//! | line | answer |
//! |---|---|
//! | `calls <tasks> <calls>` | total ns for all tasks to make `calls` calls each, and p99 in µs |
//! | `turns <tasks> <milliseconds> <key> [<prefix of a second key>]` | each waiting time in µs, negated if it ended after the round |
//! | `hold <count>` | the number of locks that are now held |
//! | `cpu` | the CPU time used so far, in seconds |
//! | `drop` | an empty line, once all locks are released |
//!
//! If a command fails, the answer is `can't: <reason>`.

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

/// How long a task holds the lock, and how long it pauses before acquiring it again.
const SECTION: Duration = Duration::from_millis(1);

/// Connects, and then answers commands until standard input is closed.
pub(crate) fn serve<P: Peer>(connect: impl Future<Output = P>) {
    // Use the same kind of runtime that `#[tokio::main]` creates.
    let runtime = Runtime::new().unwrap();
    let mut party = Party {
        peer: runtime.block_on(connect),
        runtime,
        holding: None,
    };
    answer("ready");
    // Silence panic messages, because a contender's failure is reported to the parent process in
    // the reply to its command.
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
    // Exit without waiting for background tasks.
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
                // This clock includes the user and system time of all threads in the process.
                let time = clock_gettime(ClockId::ProcessCPUTime);
                format!("{}.{:09}", time.tv_sec, time.tv_nsec)
            }
            ["drop"] => {
                let (end, holders) = self.holding.take().expect("`hold` comes first");
                end.send_replace(true);
                // Ignore failures, because some contenders return an error or panic if their lock
                // was lost.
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

    /// Runs `work` in `tasks` concurrent tasks, and returns their results.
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

    /// Acquires and holds `count` locks, at a rate of a hundred every 10 ms. If they were all
    /// acquired at once, their renewals would be due at the same time, which would favour
    /// contenders that batch renewals.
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

/// The state shared by the tasks that compete for a hot key in one round.
struct Contest {
    hot: String,
    /// The prefix of the second key, if there is one. Each acquisition uses a new second key.
    other: Option<String>,
    /// Whether a task in this process holds the hot key.
    is_taken: AtomicBool,
    end: Instant,
}

/// Acquires the contended key repeatedly, and returns the waiting time of each acquisition.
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

        // Check mutual exclusion, because a broken lock that allows two holders would otherwise
        // appear to be the fastest.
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

/// Returns a task's panic message.
fn reason(why: JoinError) -> String {
    let panic = why.into_panic();
    let text = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or(panic.downcast_ref::<&str>().copied());
    text.unwrap_or("without a reason").to_owned()
}
