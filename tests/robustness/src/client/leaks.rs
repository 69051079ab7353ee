//! Detects leaks of tasks, threads, file descriptors and memory.

use std::time::{Duration, Instant};

/// The process's thread count, open file count and memory usage.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resources {
    threads: usize,
    files: usize,
    kilobytes: usize,
}

/// Returns the number of spawned tasks that are alive.
pub(super) fn tasks() -> usize {
    tokio::runtime::Handle::current()
        .metrics()
        .num_alive_tasks()
}

/// Waits for the background connection tasks to exit. Returns an error message if more than
/// `before` tasks are still running after the grace period.
pub(super) async fn left_running(before: usize) -> Option<String> {
    let begin = Instant::now();
    while tasks() > before && begin.elapsed() < grace_period() {
        // Pause before polling again.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let now = tasks();
    (now > before).then(|| format!("{now} tasks, and {before} before"))
}

/// Waits for distlock's threads to exit. Returns an error message for each resource whose usage
/// hasn't returned to the level in `before`.
pub(super) fn left_over(before: &Resources) -> Vec<String> {
    let begin = Instant::now();
    loop {
        let more = Resources::now().more_than(before);
        if more.is_empty() || begin.elapsed() > grace_period() {
            return more;
        }
        // Pause before polling again.
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns how long tasks and threads may keep running after a shutdown.
fn grace_period() -> Duration {
    Duration::from_secs(10).max(4 * super::ttl())
}

/// How much memory usage may grow. Some growth is normal, because the allocator caches freed pages.
const MAX_GROWTH_KILOBYTES: usize = 64 * 1024;

impl Resources {
    pub(super) fn now() -> Resources {
        let count = |folder| std::fs::read_dir(folder).map_or(0, Iterator::count);
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let memory = status.lines().find_map(|line| {
            line.strip_prefix("VmRSS:")?
                .split_whitespace()
                .next()?
                .parse()
                .ok()
        });
        Resources {
            threads: count("/proc/self/task"),
            files: count("/proc/self/fd"),
            kilobytes: memory.unwrap_or(0),
        }
    }

    fn more_than(&self, before: &Resources) -> Vec<String> {
        let mut more = Vec::new();
        // Allow one extra thread, because the thread that read stdin may still be exiting.
        if self.threads > before.threads + 1 {
            more.push(format!(
                "{} threads, and {} before",
                self.threads, before.threads
            ));
        }
        if self.files > before.files + 1 {
            more.push(format!(
                "{} open files, and {} before",
                self.files, before.files
            ));
        }
        if self.kilobytes > before.kilobytes + MAX_GROWTH_KILOBYTES {
            more.push(format!(
                "{} kB of memory, and {} before",
                self.kilobytes, before.kilobytes
            ));
        }
        more
    }
}
