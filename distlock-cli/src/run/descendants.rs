//! Finds the descendants of this process. They can't be told by their process group, which they share with the caller of `distlock`.

use std::process::{Command, Stdio};
use std::time::Duration;
use std::{fs, io};

use rustix::process::{self, Pid, Signal, WaitOptions, WaitStatus};

/// The pause between two rounds of SIGKILL.
pub(super) const ROUND: Duration = Duration::from_millis(5);

#[derive(Clone, Copy)]
pub(super) struct Process {
    pub(super) id: Pid,
    pub(super) parent: i32,
    /// It is 0 for a group that was made outside this PID namespace.
    pub(super) group: i32,
}

/// The descendants that are started after [`adopt`](Self::adopt).
pub(super) struct Descendants {
    older: Vec<Pid>,
}

impl Descendants {
    /// Makes this process the parent of descendants that outlive their own, so that a double fork hides none.
    pub(super) fn adopt() -> io::Result<Descendants> {
        #[cfg(target_os = "linux")]
        process::set_child_subreaper(Some(process::getpid()))?;
        let older = Descendants { older: Vec::new() }.list().iter().map(|process| process.id).collect();
        Ok(Descendants { older })
    }

    /// Parents come first, so a script that is killed can't go on to its next step.
    ///
    /// A child stays in the list until it is reaped. So the list misses a fork, but it is never empty by mistake.
    pub(super) fn list(&self) -> Vec<Process> {
        let mut rest = if cfg!(target_os = "linux") { from_proc() } else { from_ps() }.unwrap_or_default();
        rest.retain(|process| !self.older.contains(&process.id));
        let mut found = Vec::new();
        let mut parents = vec![process::getpid()];
        while let Some(parent) = parents.pop() {
            for child in rest.extract_if(.., |process| process.parent == parent.as_raw_pid()) {
                parents.push(child.id);
                found.push(child);
            }
        }
        found
    }

    /// Returns whether the signal has reached any process.
    pub(super) fn signal(&self, signal: Signal) -> bool {
        self.list().iter().filter(|process| process::kill_process(process.id, signal).is_ok()).count() > 0
    }
}

/// Reaps all children that have ended, and returns the status of `wanted` if it is among them.
pub(super) fn reap(wanted: Pid) -> Option<i32> {
    let ended: Vec<(Pid, WaitStatus)> = std::iter::from_fn(|| process::wait(WaitOptions::NOHANG).ok()?).collect();
    ended.into_iter().find_map(|(id, status)| (id == wanted).then(|| status.as_raw()))
}

fn from_proc() -> Option<Vec<Process>> {
    // The `/proc` of another PID namespace has other processes under the same ids.
    if fs::read_link("/proc/self").ok()?.to_str()? != std::process::id().to_string() {
        return None;
    }
    let read = |entry: fs::DirEntry| {
        let id: u32 = entry.file_name().to_str()?.parse().ok()?;
        // The name stands in parentheses, and may contain any bytes. The state follows it.
        let stat = fs::read(entry.path().join("stat")).ok()?;
        let fields = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
        parse(&format!("{id} {}", fields.trim_start().split_once(' ')?.1))
    };
    Some(fs::read_dir("/proc").ok()?.flatten().filter_map(read).collect())
}

fn from_ps() -> Option<Vec<Process>> {
    let mut ps = Command::new("/bin/ps");
    let ps = ps.args(["-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid="]).stdout(Stdio::piped()).spawn().ok()?;
    let own = Pid::from_child(&ps);
    let table = String::from_utf8(ps.wait_with_output().ok()?.stdout).ok()?;
    Some(table.lines().filter_map(parse).filter(|process| process.id != own).collect())
}

/// Reads the ids of a process, its parent and its group.
fn parse(line: &str) -> Option<Process> {
    let mut ids = line.split_whitespace().map(|id| id.parse().ok());
    Some(Process { id: Pid::from_raw(ids.next()??)?, parent: ids.next()??, group: ids.next()?? })
}
