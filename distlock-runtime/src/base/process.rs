//! Detects a fork, which copies our state to a child process but not our threads.

/// The process in which a value was created.
///
/// This relies on a `pthread_atfork` handler, so it can't detect a child that was created by `_Fork`
/// or a raw system call.
pub(crate) struct Process(Option<forkguard::Guard>);

impl Process {
    pub(crate) fn current() -> Process {
        Process(forkguard::Guard::try_new().ok())
    }

    /// Returns whether the handler is registered. According to POSIX, that only fails if the
    /// process is out of memory.
    pub(crate) fn detects_forks(&self) -> bool {
        self.0.is_some()
    }

    /// Returns whether the calling process is a forked child of this one.
    pub(crate) fn has_forked(&self) -> bool {
        // `detected_fork` returns `true` only once per fork. Call it on a clone of the guard, so
        // that later checks detect the fork too.
        self.0.clone().is_some_and(|mut it| it.detected_fork())
    }
}
