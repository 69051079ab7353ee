//! The command line.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;

use crate::output::printable;

const EXIT_CODES: &str = "Exit codes:
  0    success
  1    there was nothing to revoke or forget, or `doctor` has found an error
  2    wrong arguments
  125  the store can't be reached, or refuses the request";

const EXIT_CODES_OF_RUN: &str = "The command gets DISTLOCK_KEY and, with an exclusive lock, DISTLOCK_FENCING_TOKEN.

Exit codes:
  the command's own, or 128 + the signal that has ended it
  75   the lock is busy, and the command didn't run
  76   the lock was lost or revoked while the command ran
  125  the store can't be reached, or refuses the request; the command didn't run
  126  the command can't be executed
  127  the command doesn't exist";

/// Runs commands under a distributed lock, and shows, revokes and checks locks.
#[derive(Parser)]
#[command(name = "distlock", version, after_help = EXIT_CODES)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
    /// Prints JSON in place of a table. It has no effect on `run`
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Writes the whole log of the library to standard error
    #[arg(long, short, global = true)]
    pub(crate) verbose: bool,
    #[command(flatten)]
    pub(crate) store: Store,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Runs a command while it holds a lock, like flock for many machines
    #[command(after_help = EXIT_CODES_OF_RUN)]
    Run(Run),
    /// Lists the locks that are held
    List {
        /// Only keys that begin with this text. It is no pattern
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
        /// Lists them again every two seconds
        #[arg(long, short)]
        watch: bool,
    },
    /// Shows the holders, the waiters and the saved result of a key
    #[command(alias = "status")]
    Show {
        key: String,
        /// Also prints the saved result, which may contain personal data
        #[arg(long)]
        result: bool,
    },
    /// Stops the holders of a lock. The next caller gets it once they have stopped
    Revoke { key: String },
    /// Deletes a saved result, so that the next call does the work again
    Forget { key: String },
    /// Creates or repairs the tables in PostgreSQL
    Migrate,
    /// Checks the store's settings, and says what to change
    Doctor,
    /// Prints the completions for a shell
    Completions { shell: Shell },
}

#[derive(Args)]
pub(crate) struct Run {
    /// Annotated functions with the same key exclude the command
    pub(crate) key: String,
    /// How long the lock stays held after a crash. It is renewed while the command runs
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "30s")]
    pub(crate) ttl: Duration,
    /// How long to wait for a busy lock, such as 90s or 2h. Default: not at all
    #[arg(long, short, value_name = "TIME", value_parser = duration)]
    pub(crate) wait: Option<Duration>,
    /// How many commands may hold the lock at the same time
    #[arg(long, value_name = "NUMBER")]
    pub(crate) permits: Option<u32>,
    /// Shares the lock with other readers
    #[arg(long, conflicts_with = "permits")]
    pub(crate) read: bool,
    /// After a success, skips the command for this time
    #[arg(long, value_name = "TIME", value_parser = duration, conflicts_with_all = ["permits", "read"])]
    pub(crate) idempotent: Option<Duration>,
    /// The program and its arguments. No shell reads them
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

#[derive(Args)]
#[command(next_help_heading = "Store")]
pub(crate) struct Store {
    /// Such as `redis://host`. Other users can see an argument, so pass a password in the variable
    #[arg(long, global = true, env = "DISTLOCK_URL", hide_env_values = true)]
    pub(crate) url: Option<String>,
    /// The `prefix` of your services on Redis and etcd, with its colon. Default: `lock:`
    #[arg(
        long = "store-prefix",
        id = "store-prefix",
        global = true,
        env = "DISTLOCK_STORE_PREFIX",
        value_name = "PREFIX"
    )]
    pub(crate) prefix: Option<String>,
    /// How many replicas of Redis must confirm a lock
    #[arg(long, global = true, env = "DISTLOCK_REPLICA_ACKS", value_name = "NUMBER")]
    pub(crate) replica_acks: Option<u32>,
    /// The name that others see for this holder. Default: host/pid
    #[arg(long, global = true, env = "DISTLOCK_OWNER", value_name = "NAME")]
    pub(crate) owner: Option<String>,
    /// How long to wait for a connection, and for an answer. Default: 2s and 1s
    #[arg(long, global = true, env = "DISTLOCK_TIMEOUT", value_name = "TIME", value_parser = duration)]
    pub(crate) timeout: Option<Duration>,
    /// The authorities to trust, in PEM
    #[arg(long, global = true, env = "DISTLOCK_CACERT", value_name = "FILE")]
    pub(crate) cacert: Option<PathBuf>,
    /// The client certificate, in PEM
    #[arg(long, global = true, env = "DISTLOCK_CERT", value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// Its private key, in PEM
    #[arg(long, global = true, env = "DISTLOCK_CERT_KEY", value_name = "FILE")]
    pub(crate) cert_key: Option<PathBuf>,
}

impl Arguments {
    /// Exits on a mistake. clap would quote it, and it may be a URL with a password in the wrong place.
    pub(crate) fn read() -> Arguments {
        Arguments::try_parse().unwrap_or_else(|error| {
            if !error.use_stderr() {
                error.exit();
            }
            let arguments: Vec<_> = std::env::args_os().map(|text| text.to_string_lossy().into_owned()).collect();
            let secrets = arguments.iter().filter_map(|argument| argument.split_once("://")).map(|(_, rest)| rest);
            let text =
                secrets.filter(|rest| !rest.is_empty()).fold(error.to_string(), |text, rest| text.replace(rest, ".."));
            text.lines().for_each(|line| eprintln!("{}", printable(line)));
            std::process::exit(error.exit_code())
        })
    }
}

/// A number without a unit means seconds, as for `flock` and `timeout`.
fn duration(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.trim().parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    seconds.or_else(|| humantime::parse_duration(text).ok()).ok_or("write a time such as 500ms, 30s, 5m or 24h")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_write_them() {
        for (text, millis) in [("30", 30_000), ("0.5", 500), ("500ms", 500), (" 1h 30m ", 5_400_000), ("2min", 120_000)]
        {
            assert_eq!(duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "-1", "nan", "inf", "soon"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }
}
