//! Runs a contender in its own process, so that the other contenders' background work can't disturb
//! it.
//!
//! The process prints `ready`, and then reads one command per line and prints a one-line answer:
//!
//! | line | answer |
//! |---|---|
//! | `calls <tasks> <calls>` | total ns for all tasks to make `calls` calls each, and p99 in µs |
//! | `turns <tasks> <tasks on other locks> <milliseconds> <keys per call> <hot key>` | each waiting time in µs, negated if it ended after the round, and `others=<calls>` |
//! | `hold <count>` | the number of locks that are now held |
//! | `cpu` | the CPU time used so far, in seconds |
//! | `drop` | an empty line, once all locks are released |
//!
//! If a command fails, the answer is `can't: <reason>`.

mod contest;

use std::io::{BufRead, Write};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};
use tracing::{Instrument, info_span};

use self::contest::Contest;
use crate::peers::{Calls, Peer, Stay};
use crate::statistics::{quantile, sorted};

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
            ["turns", tasks, others, millis, keys, hot] => {
                let length = Duration::from_millis(number(millis) as u64);
                let contest = Contest::new(hot, number(keys) == 2, length);
                let contenders = number(tasks);
                let waits = self.each(contenders + number(others), |peer, task| {
                    let contest = contest.clone();
                    async move {
                        if task < contenders {
                            return contest.take_turns(peer).await;
                        }
                        contest.use_other_locks(peer).await;
                        Vec::new()
                    }
                })?;
                let mut words: Vec<_> = waits
                    .concat()
                    .iter()
                    .map(|wait| format!("{wait:.0}"))
                    .collect();
                words.push(format!(
                    "others={}",
                    contest.other_calls.load(Ordering::Relaxed)
                ));
                words.join(" ")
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
