//! Describes a contender, which is a lock implementation that takes part in the comparison.

use std::process::Command;

use harness::tied::tied;

use crate::workloads::kind::Workload;

/// A child process runs a contender if this is its first command-line argument.
pub(crate) const ROLE: &str = "--party";

/// The hand-written code sets `TCP_NODELAY` if this environment variable is set.
pub(crate) const NODELAY: &str = "COMPARE_NODELAY";

/// In the report, this suffix identifies the contenders from the build passed to `--against`.
const OTHER_BUILD: &str = " (other build)";

pub(crate) struct Contender {
    pub(crate) name: &'static str,
    pub(crate) workloads: &'static [Workload],
    /// The entry point of the contender's process. It receives the servers' URLs.
    pub(crate) serve: fn(&[String]),
    /// Whether the process has a log subscriber, as a real service would.
    pub(crate) has_subscriber: bool,
    /// The path of the executable that runs the contender, or `None` for the current executable.
    pub(crate) program: Option<&'static str>,
}

impl Contender {
    pub(crate) const fn new(
        name: &'static str,
        workloads: &'static [Workload],
        serve: fn(&[String]),
    ) -> Contender {
        Contender {
            name,
            workloads,
            serve,
            has_subscriber: true,
            program: None,
        }
    }

    pub(crate) fn is_hand_written(&self) -> bool {
        self.name.starts_with("hand-written")
    }

    /// Returns a copy of this contender that is run by `program`, which is another build of this
    /// benchmark.
    pub(crate) fn in_build(&self, program: &'static str) -> Contender {
        Contender {
            name: format!("{}{OTHER_BUILD}", self.name).leak(),
            program: Some(program),
            ..*self
        }
    }

    /// Returns the command that starts the contender's process. The caller adds the servers' URLs.
    pub(crate) fn command(&self) -> std::io::Result<Command> {
        let mut command = match self.program {
            Some(program) => tied(program),
            None => tied(std::env::current_exe()?),
        };
        command.args([ROLE, self.name.trim_end_matches(OTHER_BUILD)]);
        Ok(command)
    }
}
