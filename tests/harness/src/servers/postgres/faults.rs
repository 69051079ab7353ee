//! Injects faults into the server itself. Each fault has taken effect by the time its method
//! returns.

use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::Postgres;
use crate::processes::tied;

impl Postgres {
    /// Pauses all processes of the server until [`Self::thaw`]. The kernel still accepts
    /// connections.
    pub fn freeze(&self) {
        // Pause the postmaster first, so that it can't fork a new backend in the meantime.
        tied::stop(
            self.process
                .lock()
                .unwrap()
                .as_ref()
                .expect("the server runs"),
        );
        self.signal_all(Signal::STOP);
        until(|| self.folder.processes().into_iter().all(is_stopped));
    }

    pub fn thaw(&self) {
        self.signal_all(Signal::CONT);
    }

    /// Pauses the process that writes asynchronous commits to the log. A crash then loses such a
    /// commit, unless a later commit has flushed it.
    pub async fn freeze_wal_writer(&self) {
        // The sleeping writer holds no lock that another process needs.
        let sleeping = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'WalWriterMain'";
        loop {
            let Some(Some(id)) = self.query(sleeping).await.concat().pop() else {
                continue;
            };
            let writer = Pid::from_raw(id.parse().unwrap()).unwrap();
            kill_process(writer, Signal::STOP).unwrap();
            until(|| is_stopped(writer));

            if !self.query(sleeping).await.is_empty() {
                return;
            }
            kill_process(writer, Signal::CONT).unwrap();
        }
    }

    /// Crashes the server by sending SIGKILL to all its processes, and waits until they have
    /// exited.
    pub fn kill(&self) {
        if let Some(mut process) = self.process.lock().unwrap().take() {
            tied::end(&mut process);
        }
        self.signal_all(Signal::KILL);
        until(|| self.folder.processes().is_empty());
    }

    /// Shuts the server down cleanly, like `pg_ctl stop --mode=fast`, and waits until it has
    /// exited.
    pub async fn shut_down(&self) {
        let mut postmaster = self.process.lock().unwrap().take().unwrap();
        kill_process(Pid::from_child(&postmaster), Signal::INT).unwrap();

        let stopped = crate::runtime::runtime().spawn_blocking(move || postmaster.wait());
        assert!(stopped.await.unwrap().unwrap().success(), "{}", self.log());
    }

    /// Restarts the server on the same port with all committed data. Calling [`Self::kill`] first
    /// is optional.
    pub async fn restart(&self) {
        self.kill();
        assert!(
            self.launch().await,
            "the server doesn't come up again on port {}: {}",
            self.port,
            self.log()
        );
    }

    fn signal_all(&self, signal: Signal) {
        for process in self.folder.processes() {
            // Ignore an error, which means that the process has already exited.
            let _ = kill_process(process, signal);
        }
    }
}

/// Returns whether a process is paused. In `/proc/<pid>/stat`, the state follows the process name,
/// as in `17 (postgres: a b) T 1 ..`.
fn is_stopped(process: Pid) -> bool {
    let path = format!("/proc/{}/stat", process.as_raw_nonzero());
    let stat = std::fs::read_to_string(path).unwrap_or_default();
    stat.rsplit_once(") ")
        .is_none_or(|(_, rest)| rest.starts_with('T'))
}

/// Polls until `check` passes. Blocking the thread is fine, because signals take effect within
/// microseconds.
fn until(check: impl Fn() -> bool) {
    while !check() {
        // Wait before polling again.
        std::thread::sleep(Duration::from_millis(1));
    }
}
