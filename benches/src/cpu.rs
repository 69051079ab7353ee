//! Measures the CPU time of servers, in microseconds.

use rustix::param::clock_ticks_per_second;

use crate::Failure;

/// Returns the CPU time that a process's main thread has used so far.
pub(crate) fn of_process(id: u32) -> Result<f64, Failure> {
    let times = std::fs::read_to_string(format!("/proc/{id}/schedstat"))?;
    Ok(times.split(' ').next().unwrap_or_default().parse::<f64>()? / 1e3)
}

/// Returns the CPU time that a process and its children have used so far, including children that
/// have exited.
pub(crate) fn of_family(id: u32) -> Result<f64, Failure> {
    let running = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children"))?;
    // Ignore a child that has exited since we listed it, because its time is included in `ended`.
    let running = running
        .split_whitespace()
        .filter_map(|child| of_process(child.parse().ok()?).ok())
        .sum::<f64>();
    let ended = ticks_of_ended_children(&std::fs::read_to_string(format!("/proc/{id}/stat"))?)?;
    Ok(of_process(id)? + running + ended as f64 * 1e6 / clock_ticks_per_second() as f64)
}

/// Returns the CPU ticks used by a process's exited children, which is the sum of `cutime` and
/// `cstime` in `/proc/<id>/stat`. We count fields from the end of the program name, because the
/// name may contain spaces.
fn ticks_of_ended_children(stat: &str) -> Result<u64, Failure> {
    let fields = stat.rsplit_once(") ").map_or("", |(_, fields)| fields);
    let times = fields.split(' ').skip(13).take(2).map(str::parse::<u64>);
    Ok(times.sum::<Result<u64, _>>()?)
}

#[cfg(test)]
mod tests {
    use super::{of_family, of_process, ticks_of_ended_children};

    #[test]
    fn cpu_ticks_of_exited_children_are_parsed() {
        let stat = "42 (a (b) c) S 1 42 42 0 -1 4194560 100 200 0 0 11 12 13 14 20 0 1 0 5 6 7";
        assert_eq!(ticks_of_ended_children(stat).unwrap(), 27);
    }

    #[test]
    fn total_cpu_time_includes_the_parent_process() {
        let id = std::process::id();
        let first = of_process(id).unwrap();
        assert!(first > 0.0 && of_family(id).unwrap() >= first);
    }
}
