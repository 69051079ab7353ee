//! Decides which cores a contender and its server run on.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::Failure;

/// Returns the cores for the server and those for the client. Unless the server `has_own_core`, both
/// get all cores.
pub(crate) fn split(has_own_core: bool) -> Result<[CpuSet; 2], Failure> {
    let all = sched_getaffinity(None)?;
    if !has_own_core {
        return Ok([all, all]);
    }

    let last = (0..CpuSet::MAX_CPU).rfind(|core| all.is_set(*core));
    let last = last
        .filter(|_| all.count() > 1)
        .ok_or("Redis can only have its own core if at least two cores are available")?;
    let (mut server, mut client) = (CpuSet::new(), all);
    server.set(last);
    client.unset(last);
    Ok([server, client])
}

/// Calls `start` on the given cores, so that the processes that it starts inherit them. Tokio then
/// starts one worker for each of these cores.
pub(crate) fn on<T>(
    cores: &CpuSet,
    start: impl FnOnce() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let before = sched_getaffinity(None)?;
    sched_setaffinity(None, cores)?;
    let started = start();
    sched_setaffinity(None, &before)?;
    started
}
