//! The time scale: the factor by which the lease, the calls, the faults and the time limits of the
//! checks are all stretched.
//!
//! A slow machine then makes the same calls and faults, in more time. The durations in this package
//! are those of the scale 1. A process has one scale at a time. The runner sets it before each
//! attempt, and passes it to its clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::loss::Stall;
use crate::timestamp::Timestamp;

/// With a larger scale, a call could outlast the minute for which the harness waits for a client to
/// end.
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

/// A thread that measures when the machine is too slow for the scale. It uses neither distlock nor
/// a store, so these can't blame the machine for a delay of their own.
pub(crate) struct StallProbe {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Vec<Stall>>,
}

/// A longer delay of the probe is a stall. It is the smallest slack that a check gives to the
/// machine.
const MAX_DELAY: Duration = Duration::from_millis(50);
const PAUSE: Duration = Duration::from_millis(20);
/// The scheduler prefers a thread that only sleeps. So after every so many pauses, the probe also
/// needs a processor for a while.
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

    /// Returns the stalls in the order of time.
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

/// Returns the time that an overloaded machine has lost between two late rounds of work: the same
/// share as in the faster round. Measuring it would take the processor from the run.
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

/// Runs an action that should take `time`. Returns the time beyond that, if it is a stall.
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

    /// The faster round took 80 ms for 20 ms of work.
    #[test]
    fn an_overload_loses_the_share_of_its_faster_round() {
        let stall = |from: u64, to: u64| Stall {
            from: Timestamp::from_millis(from),
            to: Timestamp::from_millis(to),
        };
        assert_eq!(between(stall(40, 100), stall(500, 900)), stall(100, 400));
    }
}
