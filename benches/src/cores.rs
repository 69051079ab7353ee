//! Which processors a process runs on.
//!
//! One task and its server do nothing at the same time. Whether the kernel lets them share a
//! processor, where a message wakes nobody who sleeps, halves their times or doubles them, and it
//! changes its mind between two rounds.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Which of the two that talk to each other.
#[derive(Clone, Copy)]
pub(crate) enum Side {
    Client,
    Server,
}

/// Has what is started meanwhile stay on the processor of its side. Without a side it may use all.
pub(crate) fn on<T>(side: Option<Side>, start: impl FnOnce() -> T) -> std::io::Result<T> {
    let Some(side) = side else { return Ok(start()) };
    let all = sched_getaffinity(None)?;
    let mut cpus = (0..CpuSet::MAX_CPU).filter(|cpu| all.is_set(*cpu));
    let cpu = match side {
        Side::Server => cpus.next(),
        Side::Client => cpus.next_back(),
    };
    let mut own = CpuSet::new();
    own.set(cpu.unwrap_or_default());
    sched_setaffinity(None, &own)?;
    let started = start();
    sched_setaffinity(None, &all)?;
    Ok(started)
}
