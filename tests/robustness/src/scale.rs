//! Manages the time scale, which is the factor by which the lease, the calls, the faults and the
//! time limits of the checks are all stretched.
//!
//! With a larger scale, a slow machine runs the same calls and faults, but has more time for them.
//! The durations in this package assume scale 1. A process has one scale at a time. The runner sets
//! it before each attempt, and passes it to its clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::loss::Stall;
use crate::timestamp::Timestamp;

/// The maximum time scale. Above this, a single call could outlast the one-minute timeout that the
/// harness allows for a client to exit.
pub(crate) const MAX_SCALE: u32 = 8;

static SCALE: AtomicU32 = AtomicU32::new(1);

pub(crate) fn get() -> u32 {
    SCALE.load(Ordering::Relaxed)
}

pub(crate) fn set(scale: u32) {
    SCALE.store(scale, Ordering::Relaxed);
}

pub(crate) fn scaled(time: Duration) -> Duration {
    time * get()
}

pub(crate) fn scaled_millis(millis: u64) -> Duration {
    scaled(Duration::from_millis(millis))
}

/// A thread that detects when the machine is too slow for the current time scale. It doesn't use
/// distlock or a store, so delays in those can't be mistaken for machine stalls.
pub(crate) struct StallProbe {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Vec<Stall>>,
}

/// If the probe is delayed for longer than this, the machine is considered stalled. This matches
/// the tightest timing tolerance in any of the checks.
const MAX_DELAY: Duration = Duration::from_millis(50);
const PAUSE: Duration = Duration::from_millis(20);
/// The stall probe does some CPU work after this many sleeps, because the OS scheduler favors
/// threads that only sleep.
const PAUSES_PER_WORK: u32 = 15;
const WORK: Duration = Duration::from_millis(20);

impl StallProbe {
    pub(crate) fn start() -> StallProbe {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        StallProbe {
            stop,
            thread: thread::spawn(move || measure(&stopped)),
        }
    }

    /// Stops the probe, and returns the stalls in chronological order.
    pub(crate) fn finish(self) -> Vec<Stall> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the probe doesn't panic")
    }
}

fn measure(stop: &AtomicBool) -> Vec<Stall> {
    let mut stalls = Vec::new();
    let mut last_work = None;
    while !stop.load(Ordering::Relaxed) {
        let pauses = (0..PAUSES_PER_WORK).filter_map(|_| delay_of(PAUSE, thread::sleep));
        let pauses: Vec<_> = pauses.collect();
        let next_work = delay_of(WORK, work);
        let overload = last_work
            .zip(next_work)
            .map(|(last, next)| between(last, next));
        let measured: Duration = pauses.iter().map(|pause| pause.length()).sum();
        match overload.filter(|overload| overload.length() > measured) {
            Some(overload) => stalls.push(overload),
            None => stalls.extend(pauses),
        }
        stalls.extend(next_work);
        last_work = next_work;
    }
    stalls
}

/// Estimates how much time was lost to CPU overload between two consecutive bursts of the probe's
/// work that were both delayed. It assumes that the machine was as overloaded in between as it was
/// during the faster burst. Measuring continuously would take CPU time away from the test.
fn between(last: Stall, next: Stall) -> Stall {
    let delay = last.length().min(next.length());
    let time = (next.from - last.to).as_nanos();
    let length = time * delay.as_nanos() / (delay + WORK).as_nanos();
    let length = u64::try_from(length).expect("it is less than the time");
    Stall {
        from: last.to,
        to: last.to + Duration::from_nanos(length),
    }
}

/// Runs an action that should take `time`. Returns the overrun if it is long enough to be a stall.
fn delay_of(time: Duration, action: fn(Duration)) -> Option<Stall> {
    let from = Timestamp::now() + time;
    action(time);
    let to = Timestamp::now();
    (to > from + scaled(MAX_DELAY)).then_some(Stall { from, to })
}

fn work(time: Duration) {
    let end = processor_time() + time;
    while processor_time() < end {}
}

fn processor_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime)
        .try_into()
        .expect("a time isn't negative")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The stall probe runs two bursts of 20 ms of CPU work. The faster burst takes 80 ms, so the
    /// machine is assumed to have lost three quarters of the time between them.
    #[test]
    fn time_lost_to_cpu_overload_is_estimated_from_the_faster_of_two_probes() {
        let stall = |from: u64, to: u64| Stall {
            from: Timestamp::from_millis(from),
            to: Timestamp::from_millis(to),
        };
        assert_eq!(between(stall(40, 100), stall(500, 900)), stall(100, 400));
    }
}
