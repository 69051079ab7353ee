//! Messages and exit codes.

use std::io::{self, Write};

use distlock::LockError;

use crate::escape::printable;

pub(crate) const NEGATIVE: u8 = 1;
pub(crate) const USAGE: u8 = 2;
/// `EX_TEMPFAIL` of `sysexits.h`.
pub(crate) const BUSY: u8 = 75;
pub(crate) const LOST: u8 = 76;
const IN_DOUBT: u8 = 77;
/// As for `env` and `timeout`.
pub(crate) const FAILED: u8 = 125;

/// The library names its API, and the command has other names for that.
const CLI_TERMS: [(&str, &str); 14] = [
    ("use `every`", "use `--every`"),
    ("with `tz`", "with `--tz`"),
    (
        "`resolve` or `forget` the key",
        "run `distlock resolve` or `distlock forget --in-doubt`",
    ),
    ("`client_key`", "`--cert-key`"),
    ("call `LockManager::migrate`", "run `distlock migrate`"),
    ("with `.schema()`", "with `?schema=` in the URL"),
    ("`root_certificates`", "`--cacert`"),
    ("`client_certificate` of the builder", "`--cert`"),
    ("`client_certificate`", "`--cert`"),
    ("option `prefix`", "option `store-prefix`"),
    ("option `replica_acks`", "option `replica-acks`"),
    ("option `command_timeout`", "option `timeout`"),
    ("option `start_within`", "option `start-within`"),
    ("option `mode`", "option `read`"),
];

/// An exit code, or why there is another one.
pub(crate) type Outcome = Result<u8, Failure>;

pub(crate) struct Failure {
    code: u8,
    /// `None` if there is nothing to add.
    text: Option<String>,
    /// Whether it is certain that the command has had no effect.
    pub(crate) is_definite: bool,
}

impl Failure {
    pub(crate) fn new(text: impl Into<String>) -> Failure {
        Failure::with(FAILED, text)
    }

    pub(crate) fn with(code: u8, text: impl Into<String>) -> Failure {
        Failure {
            code,
            text: Some(text.into()),
            is_definite: false,
        }
    }

    pub(crate) fn silent(code: u8) -> Failure {
        Failure {
            code,
            text: None,
            is_definite: false,
        }
    }

    pub(crate) fn definite_if(self, is_definite: bool) -> Failure {
        Failure {
            is_definite: self.is_definite || is_definite,
            ..self
        }
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.code == BUSY
    }

    /// A command may exit with the same code, but that has no text.
    pub(crate) fn is_lost(&self) -> bool {
        self.code == LOST && self.text.is_some()
    }

    pub(crate) fn into_text(self) -> String {
        self.text.unwrap_or_default()
    }

    /// Prints the message, and returns the exit code.
    pub(crate) fn report(self) -> u8 {
        if let Some(text) = &self.text {
            note(text);
        }
        self.code
    }
}

/// Prints a line to standard error. If that is closed, nobody can be told.
pub(crate) fn note(text: &str) {
    let _ = writeln!(io::stderr(), "distlock: {}", printable(text));
}

/// Writes the library's log to standard error, with the command's names in its advice. Each write
/// is one whole event.
pub(crate) struct Log;

impl Write for Log {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        io::stderr().write_all(in_cli_terms(&String::from_utf8_lossy(event)).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn in_cli_terms(text: &str) -> String {
    CLI_TERMS
        .iter()
        .fold(text.to_owned(), |text, (theirs, ours)| {
            text.replace(theirs, ours)
        })
}

impl From<LockError> for Failure {
    fn from(error: LockError) -> Failure {
        let code = match error {
            LockError::Busy { .. } => BUSY,
            LockError::Lost { .. } => LOST,
            LockError::InDoubt { .. } => IN_DOUBT,
            LockError::InvalidKey { .. } | LockError::InvalidOption { .. } => USAGE,
            _ => FAILED,
        };
        Failure::with(code, in_cli_terms(&error.to_string()))
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        // That is how `head` ends a list.
        if error.kind() == io::ErrorKind::BrokenPipe {
            Failure::silent(128 + 13)
        } else {
            Failure::new(error.to_string())
        }
    }
}
