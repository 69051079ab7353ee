//! Forwards signals so that the command gets each one once. Many programs take a second SIGINT or
//! SIGTERM as the order to abort.
//!
//! A signal doesn't tell whether it was sent to `distlock` alone, or also to the command, as by a
//! terminal, `kill %1`, `timeout` or systemd. So a witness stands beside the command, with the same
//! parent and group, and reports the signals that it gets. The witness is a shell, because
//! `kill $(pidof distlock)` would reach another process of this program.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::program::{Program, Shell};
use crate::run::signals::{FORWARDED, Signals};

/// Prints the number of each signal, and repeats each line. A signal interrupts `read`, so only a
/// closed output ends the loop.
const WITNESS: &str =
    r#"for s; do trap "echo $s" "$s"; done; while read -r line; echo "$line"; do :; done"#;

/// The time that a sender gets to reach the other processes.
const SETTLE_TIME: Duration = Duration::from_millis(100);

/// Within this time, a signal to the witness and one from `distlock` count as the same.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(1);

pub(super) struct Relay {
    signals: Signals,
    witness: Witness,
}

impl Relay {
    /// Without a shell, every signal is forwarded.
    pub(super) async fn start() -> io::Result<(Relay, Option<Shell>)> {
        let signals = Signals::listen()?;
        let (mut witness, shell) = Witness::start()?;
        witness.catch_up().await;
        Ok((Relay { signals, witness }, shell))
    }

    pub(super) async fn forward_to(&mut self, program: &Program) -> Infallible {
        // These signals may have come before the command existed. One at its very start is better
        // repeated than lost.
        self.witness.catch_up().await;
        self.witness.seen.clear();
        loop {
            let first = tokio::select! {
                signal = self.signals.next() => signal,
                line = self.witness.next_line() => {
                    if line.is_some() {
                        continue;
                    }
                    self.signals.next().await
                }
            };
            let arrived = Instant::now();
            let mut batch = vec![first];
            program.record(first);
            let _ = timeout(SETTLE_TIME, self.collect(&mut batch)).await;
            self.witness.catch_up().await;
            for signal in batch {
                program.record(signal);
                program.forward(signal, self.witness.has_seen(signal, arrived));
            }
        }
    }

    /// A signal to all processes arrives twice: from its sender, and from `distlock`.
    async fn collect(&mut self, batch: &mut Vec<Signal>) {
        while batch.len() < FORWARDED.len() {
            let signal = self.signals.next().await;
            if !batch.contains(&signal) {
                batch.push(signal);
            }
        }
    }
}

struct Witness {
    lines: Lines<BufReader<UnixStream>>,
    /// When each signal was last reported.
    seen: HashMap<i32, Instant>,
}

impl Witness {
    fn start() -> io::Result<(Witness, Option<Shell>)> {
        let (socket, theirs) = std::os::unix::net::UnixStream::pair()?;
        socket.set_nonblocking(true)?;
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
        };
        Ok((witness, shell.spawn().ok().map(Shell)))
    }

    /// Reads the reports of all signals that the witness has got by now.
    async fn catch_up(&mut self) {
        let _ = self.lines.get_mut().write_all(b"?\n").await;
        while self.next_line().await.is_some_and(|line| line != "?") {}
    }

    /// Returns `None` if the witness is gone.
    async fn next_line(&mut self) -> Option<String> {
        let line = self.lines.next_line().await.ok()??;
        if let Ok(signal) = line.parse() {
            self.seen.insert(signal, Instant::now());
        }
        Some(line)
    }

    fn has_seen(&self, signal: Signal, around: Instant) -> bool {
        self.seen
            .get(&signal.as_raw())
            .is_some_and(|seen| around.saturating_duration_since(*seen) < DUPLICATE_WINDOW)
    }
}
