//! Forwards signals so that the command receives each one only once.
//!
//! This matters because many programs treat a second SIGINT or SIGTERM as a request to abort.
//!
//! A signal doesn't reveal whether it was sent only to `distlock` or also to the command, as
//! happens with a terminal, `kill %1`, `timeout` or systemd. To find out, the supervisor starts a
//! *witness*, a process that reports each signal it receives. Under `run`, the witness has the same
//! parent and the same initial process group as the command.
//!
//! The witness is a shell. If it were another instance of this executable, `kill $(pidof distlock)`
//! would reach it, and we would wrongly conclude that the command had received the signal too.
//!
//! When a signal arrives, the relay runs these steps:
//!
//! 1. Collect additional signals for [`SETTLE_TIME`], so that a sender that signals processes one
//!    at a time can reach the witness.
//! 2. Send the witness a line, and read until it is echoed. Any earlier reports arrive before the
//!    echo.
//! 3. Forward each signal. If the witness reported the same signal within [`DUPLICATE_WINDOW`],
//!    skip the command's initial process group.
//!
//! The relay runs the same steps if the command is cut short and leaves processes behind, because
//! how they are stopped depends on the signals that they have already received.
//!
//! The witness also reveals whether the command was interrupted. A signal to the process group
//! doesn't reach the supervisor, and the command may exit before `distlock` has forwarded it.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::program::Program;
use super::shell::Shell;
use crate::run::signals::{ENDING, FORWARDED, Interruption, SETTLE_TIME, Signals};

/// The witness's script. It prints the number of each signal, and echoes each line of input. The
/// loop ignores a failed `read`, because signals cause those too. It exits only at the line `.`, or
/// when `echo` fails on a closed socket.
const WITNESS: &str = concat!(
    r#"for s; do trap "echo $s" "$s"; done; "#,
    r#"while read -r line; echo "$line"; do case $line in .) exit; esac; done"#
);

/// If the witness and the supervisor receive the same signal within this time, it is treated as a
/// single signal that was sent to both.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(1);

/// The supervisor's signal handlers, and its connection to the witness.
pub(super) struct Relay {
    signals: Signals,
    witness: Witness,
}

impl Relay {
    /// Installs the handlers and starts the witness. If `/bin/sh` can't be started, there is no
    /// [`Shell`], and every signal is forwarded.
    pub(super) async fn start() -> io::Result<(Relay, Option<Shell>)> {
        let signals = Signals::listen()?;
        let (mut witness, shell) = Witness::start()?;

        // Wait for the witness to echo a line, which proves that it has installed its traps.
        witness.catch_up().await;
        Ok((Relay { signals, witness }, shell))
    }

    /// Forwards signals to `program`, until the future is dropped.
    pub(super) async fn forward_to(&mut self, program: &Program) -> ! {
        // Discard the witness's reports so far, because those signals might have arrived before the
        // command existed. A signal that arrives just as the command starts can therefore be
        // delivered twice, but that is better than losing it.
        self.witness.catch_up().await;
        self.witness.seen.clear();

        loop {
            let mut batch = tokio::select! {
                signal = self.signals.next() => vec![signal],
                // The command may have died of a signal that is still on its way to us.
                () = program.was_cut_short.notified() => Vec::new(),
                // Read reports as they arrive, so that their timestamps are accurate.
                Some(_) = self.witness.next_line() => continue,
            };
            let arrived = Instant::now();
            let is_cut_short = batch.is_empty();

            // Record the signal now, because the command might exit while we wait for more signals.
            if let Some(first) = batch.first() {
                program.record(*first);
            }

            let _ = timeout(SETTLE_TIME, self.collect(&mut batch)).await;
            program.resume_witness();
            self.witness.catch_up().await;

            for signal in batch {
                program.record(signal);
                program.forward(signal, self.witness.has_seen(signal, arrived));
            }

            if is_cut_short {
                for signal in ENDING {
                    if self.witness.has_seen(signal, arrived) {
                        program.record(signal);
                    }
                }
                program.stop_remains();
            }
        }
    }

    /// Returns the interruption that the supervisor or the witness has received, if any. Waits until
    /// the witness has exited.
    pub(super) async fn into_interruption(mut self) -> Option<Interruption> {
        while self.witness.next_line().await.is_some() {}

        let received = self.signals.into_interruption().await;
        received.or(self.witness.interruption)
    }

    /// Adds incoming signals to `batch`, skipping duplicates. A signal that is sent to every
    /// process reaches the supervisor twice: once directly, and once forwarded by `distlock`.
    async fn collect(&mut self, batch: &mut Vec<Signal>) {
        while batch.len() < FORWARDED.len() {
            let signal = self.signals.next().await;
            if !batch.contains(&signal) {
                batch.push(signal);
            }
        }
    }
}

/// The connection to the witness's standard input and output.
struct Witness {
    lines: Lines<BufReader<UnixStream>>,
    /// When each signal was last reported.
    seen: HashMap<i32, Instant>,
    /// The first interruption that was reported.
    interruption: Option<Interruption>,
}

impl Witness {
    fn start() -> io::Result<(Witness, Option<Shell>)> {
        let (socket, theirs) = std::os::unix::net::UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        let input = socket.try_clone()?;
        let lines = BufReader::new(UnixStream::from_std(socket)?).lines();

        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", WITNESS, "witness"])
            .args(FORWARDED.map(|signal| signal.as_raw().to_string()))
            .env_clear()
            .stdin(OwnedFd::from(theirs.try_clone()?))
            .stdout(OwnedFd::from(theirs))
            .stderr(Stdio::null());

        let witness = Witness {
            lines,
            seen: HashMap::new(),
            interruption: None,
        };
        let shell = shell.spawn().ok().map(|process| Shell { process, input });
        Ok((witness, shell))
    }

    /// Reads the reports of all signals that the witness has received so far.
    async fn catch_up(&mut self) {
        // The write fails if the witness is gone. Then `next_line` returns `None`.
        let _ = self.lines.get_mut().write_all(b"?\n").await;
        while self.next_line().await.is_some_and(|line| line != "?") {}
    }

    /// Reads a line, and records it if it reports a signal. Returns `None` if the witness is gone.
    async fn next_line(&mut self) -> Option<String> {
        let line = self.lines.next_line().await.ok()??;
        if let Ok(signal) = line.parse() {
            self.seen.insert(signal, Instant::now());
            self.interruption = self.interruption.or(Interruption::of(signal));
        }
        Some(line)
    }

    /// Returns whether the witness has reported `signal` recently. Reports that precede `around` by
    /// `DUPLICATE_WINDOW` or more are ignored.
    fn has_seen(&self, signal: Signal, around: Instant) -> bool {
        self.seen
            .get(&signal.as_raw())
            .is_some_and(|seen| around.saturating_duration_since(*seen) < DUPLICATE_WINDOW)
    }
}
