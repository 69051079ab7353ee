//! Records who holds which lock in a log file that all processes append to, so that a checker can
//! find overlapping holders.
//!
//! The code that runs under a lock does its work in small units, called steps. It logs `start` for
//! its first step, `step` for each later step, and `end` when it is dropped.
//!
//! Each line contains a timestamp, the event, the holder's token, the holder's [`Kind`] and the
//! key. The timestamp comes from `CLOCK_MONOTONIC`, which all processes on a machine share. Each
//! line is a single write to a file opened with `O_APPEND`, so lines never interleave.
//!
//! The checker treats a key as held from the holder's first step to its last step. It ignores the
//! `end` line, because a paused process can't drop the locked function's future until it resumes,
//! which may be long after another process has acquired the lock. This late drop is safe as long as
//! the function does no more work after resuming.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{File, OpenOptions};
use std::future::Future;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::str::FromStr;
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns `CLOCK_MONOTONIC` in nanoseconds. All processes on a machine share this clock.
pub fn now() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    let seconds = u64::try_from(time.tv_sec).unwrap();
    seconds * 1_000_000_000 + u64::try_from(time.tv_nsec).unwrap()
}

/// The mode in which a key is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// An exclusive lock, or a write lock.
    Exclusive,
    /// A read lock, which other readers may share.
    Reader,
    /// One permit of a semaphore. The value is the semaphore's total number of permits.
    Permits(usize),
}

impl Kind {
    /// Returns whether holders of these kinds may hold one key at the same time.
    pub fn go_together(kinds: &[Kind]) -> bool {
        kinds.len() < 2
            || kinds.iter().all(|kind| *kind == Kind::Reader)
            || Kind::have_permits(kinds)
    }

    fn have_permits(kinds: &[Kind]) -> bool {
        kinds
            .iter()
            .all(|kind| matches!(kind, Kind::Permits(permits) if *permits >= kinds.len()))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Kind::Exclusive => f.write_str("x"),
            Kind::Reader => f.write_str("r"),
            Kind::Permits(permits) => write!(f, "p{permits}"),
        }
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(text: &str) -> Result<Kind, String> {
        match (
            text,
            text.strip_prefix('p')
                .and_then(|permits| permits.parse().ok()),
        ) {
            ("x", _) => Ok(Kind::Exclusive),
            ("r", _) => Ok(Kind::Reader),
            (_, Some(permits)) => Ok(Kind::Permits(permits)),
            _ => Err(format!("no kind of a holder: `{text}`")),
        }
    }
}

/// A writer for the holder log.
pub struct Log(PathBuf);

impl Log {
    pub fn open(path: impl AsRef<Path>) -> Self {
        Self(path.as_ref().to_owned())
    }

    /// Records that the caller holds `key` from now on. `token` must be unique.
    pub fn start_as(&self, kind: Kind, key: &str, token: &str) -> Holder {
        let stamp = now();
        let file = OpenOptions::new()
            .append(true)
            .create(true)
            .open(&self.0)
            .unwrap();
        let holder = Holder {
            file,
            kind,
            key: key.to_owned(),
            token: token.to_owned(),
        };
        holder.write(
            stamp,
            if interrupted(stamp) {
                "interrupted"
            } else {
                "start"
            },
        );
        holder
    }
}

/// A holder of a key. Dropping it writes the `end` line.
pub struct Holder {
    file: File,
    kind: Kind,
    key: String,
    token: String,
}

impl Holder {
    /// Records that the holder has done one step (a small unit of work). Returns `false` if the
    /// process was paused during the step, in which case the step is ignored.
    pub fn step(&self) -> bool {
        // Read the clock before writing to the log, so that a slow write doesn't delay the
        // timestamp.
        let stamp = now();
        let counts = !interrupted(stamp);
        self.write(stamp, if counts { "step" } else { "interrupted" });
        counts
    }

    fn write(&self, stamp: u64, what: &str) {
        let line = format!("{stamp} {what} {} {} {}\n", self.token, self.kind, self.key);
        (&self.file).write_all(line.as_bytes()).unwrap();
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        self.write(now(), "end");
    }
}

thread_local! {
    static POLL_BEGAN: std::cell::Cell<Option<u64>> = const { std::cell::Cell::new(None) };
}

/// The longest that a step (a unit of locked work) may take, measured from the start of the current
/// poll. A step that takes longer is treated as interrupted by a pause.
///
/// This limit is longer than a normal step, but shorter than any injected pause. It is also shorter
/// than the clock drift allowance of a 500 ms lease.
const INTERRUPTION: Duration = Duration::from_millis(5);

/// Returns whether the process was paused during the current poll, between checking the lease and
/// logging its work. Only a fencing token can protect against such a pause, so the checker ignores
/// that work.
fn interrupted(stamp: u64) -> bool {
    POLL_BEGAN
        .get()
        .is_some_and(|began| Duration::from_nanos(stamp - began) > INTERRUPTION)
}

/// Returns whether the process has been paused during the current poll of the locked call.
pub fn is_interrupted() -> bool {
    interrupted(now())
}

/// Wraps a locked call, and records the start time of each poll for [`is_interrupted`].
pub struct NotingPolls<F>(Pin<Box<F>>);

impl<F: Future> NotingPolls<F> {
    pub fn of(call: F) -> Self {
        Self(Box::pin(call))
    }
}

impl<F: Future> Future for NotingPolls<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        POLL_BEGAN.set(Some(now()));
        let outcome = self.0.as_mut().poll(context);
        POLL_BEGAN.set(None);
        outcome
    }
}

/// The period during which one holder, identified by its token, held a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hold {
    pub key: String,
    pub kind: Kind,
    pub token: String,
    pub from: u64,
    pub to: u64,
    pub steps: usize,
    pub interrupted: usize,
}

/// Parses a log, and returns one [`Hold`] for each holder, sorted by start time.
pub fn holds(log: &str) -> Vec<Hold> {
    let mut holds: BTreeMap<&str, Hold> = BTreeMap::new();
    for line in log.lines() {
        let [stamp, what, token, kind, key] = line.splitn(5, ' ').collect::<Vec<_>>()[..] else {
            panic!("not a line of a log of holders: `{line}`");
        };
        let stamp = stamp.parse().unwrap();
        let hold = holds.entry(token).or_insert_with(|| Hold {
            key: key.to_owned(),
            kind: kind.parse().unwrap(),
            token: token.to_owned(),
            from: u64::MAX,
            to: 0,
            steps: 0,
            interrupted: 0,
        });
        let counts = match what {
            "start" | "step" => true,
            // `end` and `interrupted` lines don't extend the time for which the key was held,
            // because a paused process only writes them after it has resumed.
            "end" | "interrupted" => false,
            _ => panic!("not an act: `{line}`"),
        };
        hold.steps += usize::from(what == "step");
        hold.interrupted += usize::from(what == "interrupted");
        if counts {
            hold.from = hold.from.min(stamp);
            hold.to = hold.to.max(stamp);
        }
    }
    // Leave out any holder whose only logged work was interrupted by a pause.
    let mut holds: Vec<Hold> = holds
        .into_values()
        .filter(|hold| hold.from <= hold.to)
        .collect();
    holds.sort_by_key(|hold| hold.from);
    holds
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_considered_held_until_its_holder_logs_its_last_step() {
        let log = "6 start b x k\n3 step a x k\n1 start a x k\n7 interrupted a x k\n8 end a x k\n9 interrupted c x k\n";
        let holds = holds(log);
        let found: Vec<_> = holds
            .iter()
            .map(|hold| (&*hold.token, hold.from, hold.to, hold.interrupted))
            .collect();
        assert_eq!(found, [("a", 1, 3, 1), ("b", 6, 6, 0)]);
    }

    /// Readers may overlap with other readers. Semaphore holders may overlap as long as there are
    /// no more of them than the smallest permit count that any of them uses.
    #[test]
    fn only_compatible_lock_modes_may_overlap() {
        let go_together = |kinds: &str| {
            Kind::go_together(
                &kinds
                    .split(' ')
                    .map(|kind| kind.parse().unwrap())
                    .collect::<Vec<_>>(),
            )
        };
        for kinds in ["x", "r r", "p2 p2", "p3 p3 p3"] {
            assert!(go_together(kinds), "{kinds}");
        }
        for kinds in [
            "x x", "r x", "x r", "r p9", "p9 r", "p9 x", "x p9", "p3 p2 p3",
        ] {
            assert!(!go_together(kinds), "{kinds}");
        }
    }
}
