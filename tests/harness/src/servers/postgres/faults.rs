//! Faults of the server itself. Each is in effect when its call returns.

use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::Postgres;
use crate::processes::tied;

impl Postgres {
    /// Stops all processes of the server: it accepts (the kernel does) and never answers, until
    /// [`Self::thaw`].
    pub fn freeze(&self) {
        // The first process goes first, so that it starts no other one meanwhile.
        tied::stop(
            self.process
                .lock()
                .unwrap()
                .as_ref()
                .expect("the server runs"),
        );
        self.signal_all(Signal::STOP);
        until(|| self.processes().into_iter().all(is_stopped));
    }

    pub fn thaw(&self) {
        self.signal_all(Signal::CONT);
    }

    /// Crashes the server: SIGKILL to all its processes. Returns when they are gone.
    pub fn kill(&self) {
        if let Some(mut process) = self.process.lock().unwrap().take() {
            tied::end(&mut process);
        }
        self.signal_all(Signal::KILL);
        until(|| self.processes().is_empty());
    }

    /// Starts the server again on its port, after [`Self::kill`] or instead of it, with all that
    /// was committed.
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
        for process in self.processes() {
            // An error says that it has ended.
            let _ = kill_process(process, signal);
        }
    }

    /// All processes of the server work in the folder with its data, and no others do.
    fn processes(&self) -> Vec<Pid> {
        let data = self.folder.path().join("data");
        let all = std::fs::read_dir("/proc").unwrap().flatten();
        let ours = all.filter(|process| {
            std::fs::read_link(process.path().join("cwd")).is_ok_and(|cwd| cwd == data)
        });
        ours.filter_map(|process| {
            process
                .file_name()
                .to_str()?
                .parse()
                .ok()
                .and_then(Pid::from_raw)
        })
        .collect()
    }
}

/// Of `17 (postgres: a b) T 1 ..`, the state is what follows the name.
fn is_stopped(process: Pid) -> bool {
    let path = format!("/proc/{}/stat", process.as_raw_nonzero());
    let stat = std::fs::read_to_string(path).unwrap_or_default();
    stat.rsplit_once(") ")
        .is_none_or(|(_, rest)| rest.starts_with('T'))
}

/// Signals take effect within microseconds, so this waits in place.
fn until(check: impl Fn() -> bool) {
    while !check() {
        // The pause between two looks.
        std::thread::sleep(Duration::from_millis(1));
    }
}
