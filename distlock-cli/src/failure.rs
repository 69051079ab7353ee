//! Error messages and exit codes.

use std::fmt;
use std::io::{self, Write};

use distlock::LockError;
use distlock::store::StoreError;

use crate::escape::printable;
use crate::quoting::quoted;

/// The exit code if there was nothing to do, or a check found a problem.
pub(crate) const NEGATIVE: u8 = 1;
pub(crate) const USAGE: u8 = 2;
/// The exit code for a trigger that no replica picked up: `EX_UNAVAILABLE` of `sysexits.h`.
const NO_REPLICA: u8 = 69;
/// The exit code for a busy lock: `EX_TEMPFAIL` of `sysexits.h`.
pub(crate) const BUSY: u8 = 75;
pub(crate) const LOST: u8 = 76;
const IN_DOUBT: u8 = 77;
/// The exit code that the `timeout` utility uses when its command times out.
pub(crate) const TIMED_OUT: u8 = 124;
/// The exit code for a failure of `distlock` itself. The `env` and `timeout` commands use the same
/// code.
pub(crate) const FAILED: u8 = 125;

/// Phrases in the library's messages that name its API, each with its command-line equivalent.
///
/// The log also contains keys, so a phrase must be specific enough not to occur in a key.
const CLI_TERMS: &[(&str, &str)] = &[
    ("lock, set `wait`", "lock, use `--wait`"),
    ("use `every`", "use `--every`"),
    ("use `tz`", "use `--tz`"),
    (
        "call `resolve` or `forget_doubt`",
        "run `distlock resolve` or `distlock forget --in-doubt`",
    ),
    (" (in code, `resolve` or `forget_doubt`)", ""),
    (
        "calls, use `recover`, and `definite` for errors",
        "runs, use `--definite` for exit codes",
    ),
    ("until you call `stop_job`", "until you stop the replica"),
    ("`client_key`", "`--cert-key`"),
    ("call `LockManager::migrate`", "run `distlock migrate`"),
    (
        "with `.schema()` on the builder",
        "with `?schema=` in the URL",
    ),
    ("with `.schema()`", "with `?schema=` in the URL"),
    ("`root_certificates`", "`--cacert`"),
    ("`client_certificate` on the builder", "`--cert`"),
    ("`client_certificate`", "`--cert`"),
    ("option `prefix`", "option `store-prefix`"),
    ("option `replica_acks`", "option `replica-acks`"),
    ("option `command_timeout`", "option `timeout`"),
    ("option `start_within`", "option `start-within`"),
    ("option `keep_doubt`", "option `keep-doubt`"),
    ("option `trigger_poll`", "option `trigger-poll`"),
    (
        "turned `trigger_poll`",
        "turned `trigger_poll` or `--trigger-poll`",
    ),
    (
        "if it should run, resume it",
        "if it should run, use `distlock resume`",
    ),
    ("option `time`", "option `for`"),
    ("option `mode`", "option `read`"),
];

/// The result of a subcommand: its exit code, or a failure.
pub(crate) type Outcome = Result<u8, Failure>;

/// An exit code, with an optional message.
pub(crate) struct Failure {
    code: u8,
    /// The message, or `None` if there is nothing to explain, for example when we just pass on the
    /// exit code of the user's command.
    text: Option<String>,
    /// Whether the command is known to have had no effect.
    pub(crate) is_definite: bool,
    /// Whether the store caused the failure, in which case a retry may succeed.
    pub(crate) is_of_store: bool,
}

impl Failure {
    /// Creates a failure with the exit code [`FAILED`].
    pub(crate) fn new(text: impl Into<String>) -> Failure {
        Failure::with(FAILED, text)
    }

    pub(crate) fn with(code: u8, text: impl Into<String>) -> Failure {
        Failure {
            code,
            text: Some(text.into()),
            is_definite: false,
            is_of_store: false,
        }
    }

    pub(crate) fn silent(code: u8) -> Failure {
        Failure {
            code,
            text: None,
            is_definite: false,
            is_of_store: false,
        }
    }

    /// Marks the failure as definite, meaning that the command is known to have had no effect.
    pub(crate) fn definite(self) -> Failure {
        Failure {
            is_definite: true,
            ..self
        }
    }

    /// Marks the failure as definite if `is_definite` is true. A failure that is already definite
    /// stays definite.
    pub(crate) fn definite_if(self, is_definite: bool) -> Failure {
        Failure {
            is_definite: self.is_definite || is_definite,
            ..self
        }
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.code == BUSY
    }

    /// Returns whether the lock was lost. The user's command can also exit with the `LOST` code, so
    /// we tell the two cases apart by the message, which only a lost lock has.
    pub(crate) fn is_lost(&self) -> bool {
        self.code == LOST && self.text.is_some()
    }

    /// Returns whether the user's command was stopped because it reached `--max-hold`. As in
    /// [`is_lost`](Self::is_lost), the message distinguishes this from the command's own exit code.
    pub(crate) fn is_timed_out(&self) -> bool {
        self.code == TIMED_OUT && self.text.is_some()
    }

    /// Appends `advice` to the message as a new sentence, if there is a message.
    pub(crate) fn with_advice(self, advice: &str) -> Failure {
        Failure {
            text: self.text.map(|text| format!("{text}. {advice}")),
            ..self
        }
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

/// Prints an escaped line to standard error, and ignores a failed write.
pub(crate) fn note(text: &str) {
    let _ = writeln!(io::stderr(), "distlock: {}", printable(text));
}

/// Writes the library's log to standard error, replacing API names with their command-line
/// equivalents. Each write contains one complete event.
pub(crate) struct Log;

impl Write for Log {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = in_cli_terms(&String::from_utf8_lossy(event));
        let lines: Vec<_> = text.split('\n').map(printable).collect();
        io::stderr().write_all(lines.join("\n").as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Replaces the names of the library's API in a message with those of the command line.
pub(crate) fn in_cli_terms(text: &str) -> String {
    CLI_TERMS
        .iter()
        .fold(text.to_owned(), |text, (theirs, ours)| {
            text.replace(theirs, ours)
        })
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.text {
            Some(text) => f.write_str(text),
            None => write!(f, "the command has ended with the exit code {}", self.code),
        }
    }
}

impl From<LockError> for Failure {
    fn from(error: LockError) -> Failure {
        let code = match error {
            LockError::Busy { .. } => BUSY,
            LockError::Lost { .. } => LOST,
            // An in-doubt attempt with a different `--name` is reported as `DifferentRequest`.
            LockError::InDoubt { .. } | LockError::DifferentRequest { in_doubt: true, .. } => {
                IN_DOUBT
            }
            LockError::InvalidKey { .. }
            | LockError::InvalidOption { .. }
            | LockError::UnknownJob { .. } => USAGE,
            LockError::NoReplica { .. } => NO_REPLICA,
            _ => FAILED,
        };

        Failure {
            is_of_store: code == FAILED,
            ..Failure::with(code, describe(&error))
        }
    }
}

/// Returns the message of `error` in command-line terms, with its key quoted for a shell.
fn describe(error: &LockError) -> String {
    let text = printable(&error.to_string());
    let (LockError::Busy { key, .. }
    | LockError::Lost { key, .. }
    | LockError::ForeignValue { key, .. }
    | LockError::DifferentRequest { key, .. }
    | LockError::UnreadableResult { key, .. }
    | LockError::InDoubt { key, .. }
    | LockError::NoReplica { key, .. }) = error
    else {
        return in_cli_terms(&text);
    };

    // Translate only the text around the key, because the key itself may contain a phrase from
    // `CLI_TERMS`.
    let Some((before, after)) = text.split_once(&format!("`{}`", printable(key))) else {
        return in_cli_terms(&text);
    };
    let (before, after) = (in_cli_terms(before), in_cli_terms(after));
    format!("{before}`{}`{after}", quoted(key))
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Failure {
        Failure {
            is_of_store: true,
            ..Failure::new(error.to_string())
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        // The reader closed the pipe, as `head` does. Exit silently with the code for SIGPIPE.
        if error.kind() == io::ErrorKind::BrokenPipe {
            Failure::silent(128 + 13)
        } else {
            Failure::new(error.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    /// Returns the code under `path` without its comments and tests, and with each string on one
    /// line.
    fn code(path: &Path) -> io::Result<String> {
        if path.is_dir() {
            return fs::read_dir(path)?.map(|it| code(&it?.path())).collect();
        }
        if path.extension().is_none_or(|it| it != "rs") || path.ends_with("tests.rs") {
            return Ok(String::new());
        }

        Ok(fs::read_to_string(path)?
            .lines()
            .take_while(|line| *line != "mod tests {")
            .map(|line| line.trim_start().trim_end_matches('\\'))
            .filter(|line| !line.starts_with("//"))
            .collect())
    }

    #[test]
    fn each_term_appears_in_a_library_message() -> io::Result<()> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let library =
            code(&root.join("distlock-runtime/src"))? + &code(&root.join("distlock-duration/src"))?;
        assert!(library.contains("\"option `{option}`"));

        // Some messages interpolate an option's name, so the name is a separate string literal.
        let is_used = |term: &str| {
            let name = term.trim_start_matches("option ").replace('`', "\"");
            library.contains(term) || library.contains(&name)
        };
        let unused: Vec<_> = CLI_TERMS.iter().filter(|(it, _)| !is_used(it)).collect();
        assert!(unused.is_empty(), "{unused:?}");
        Ok(())
    }

    #[test]
    fn a_key_that_resembles_a_term_is_not_rewritten() {
        assert_eq!(
            in_cli_terms(r#"key="resume items" advice="if it should run, resume it""#),
            r#"key="resume items" advice="if it should run, use `distlock resume`""#
        );
    }
}
