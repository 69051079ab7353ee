//! The command-line arguments.
//!
//! The doc comments on the clap items in this file are the `--help` text.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Args, CommandFactory, Parser, Subcommand};
use clap_complete::Shell;
use distlock::Config;
use serde_json::value::RawValue;

use crate::escape::printable;
use crate::failure::BUSY;
use crate::quoting::unmarked;

const EXIT_CODES: &str = "Examples:
  distlock status                         what needs a person, in one screen
  distlock show order:42                  who holds this lock, and who waits
  distlock run backup -- ./backup.sh      runs a command under a lock
  distlock trigger report --wait          runs a scheduled job now
  distlock pause report --for 2h          skips its due times for two hours

Exit codes:
  0    success
  1    there was nothing to revoke, resolve or forget, or `status` or `doctor` has found a problem
  2    wrong arguments
  125  the store can't be reached, or refuses the request";

const EXIT_CODES_OF_RUN: &str =
    "The command gets DISTLOCK_KEY and, with an exclusive lock, DISTLOCK_FENCING_TOKEN.

Examples:
  distlock run backup --wait 10m -- ./backup.sh
  distlock run order:42 --idempotent 24h --at-most-once -- ./charge.sh 42

Exit codes:
  the command's own. A signal that ends the command ends distlock, too
  75   the lock is busy, and the command didn't run
  76   the lock was lost or revoked while the command ran
  77   the key is in doubt after an earlier run with --at-most-once, and the command didn't run
  124  the command was stopped after --max-hold
  125  the store can't be reached, or refuses the request; the command didn't run
  126  the command can't be executed
  127  the command doesn't exist";

const HELP_OF_SCHEDULE: &str =
    "The command gets DISTLOCK_KEY, DISTLOCK_FENCING_TOKEN, and the due time in DISTLOCK_DUE.

Examples:
  distlock schedule cleanup --every 15m -- ./cleanup.sh
  distlock schedule report --cron '0 2 * * *' --tz Europe/Berlin -- ./report.sh";

const HELP_OF_STATUS: &str = "Examples:
  distlock status --watch
  distlock status --json | jq .problems

Exit codes, without a key:
  0    nothing needs a person
  1    a key is in doubt, or a job has failed, hangs or is overdue
  125  the store can't be reached, or refuses the request";

const HELP_OF_TRIGGER: &str =
    "The run starts within a few seconds, or after a run in progress or a due time that \
     waits. It moves no due time, and also runs while the job is paused.

Examples:
  distlock trigger report
  distlock trigger report --wait && echo done
  distlock trigger report --due 2027-01-04T01:00:00Z --wait

Exit codes:
  0    the run has started or is queued; with --wait, it has succeeded
  1    with --wait: the run has failed, was interrupted or was skipped
  2    no job has this key, or --due is no past due time of the job
  69   no replica has taken the trigger, so it is withdrawn
  75   a triggered run for another period is queued
  125  the store can't be reached, or refuses the request";

/// Runs commands under a distributed lock, operates scheduled jobs, and shows, revokes and checks
/// locks.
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
    /// Runs a command while it holds a lock, like flock for many machines (Unix only)
    #[command(after_help = EXIT_CODES_OF_RUN)]
    Run(Run),
    /// Runs a command at each due time, on one of the machines that run this line (Unix only)
    #[command(after_help = HELP_OF_SCHEDULE)]
    Schedule(Schedule),
    /// Shows the longest holds, the keys in doubt and the jobs, in one screen
    #[command(after_help = HELP_OF_STATUS)]
    Status {
        /// With a key, this is the same as `show`
        #[arg(value_parser = any_key())]
        key: Option<String>,
        /// Shows the screen again every two seconds, or less often if that is slow
        #[arg(long, short)]
        watch: bool,
        /// With a key: also prints the saved result
        #[arg(long, requires = "key")]
        result: bool,
    },
    /// Lists the locks that are held, the keys in doubt, or the jobs
    #[command(after_help = "Examples:
  distlock list order:
  distlock list --in-doubt
  distlock list --jobs --json")]
    List {
        /// Only keys that begin with this text. It is no pattern
        #[arg(default_value = "", hide_default_value = true, value_parser = any_key())]
        prefix: String,
        /// Lists them again every two seconds, or less often if that is slow
        #[arg(long, short)]
        watch: bool,
        /// Lists the keys in doubt instead: their work has begun, and has ended without a result
        #[arg(long)]
        in_doubt: bool,
        /// Lists the scheduled jobs instead, each with its next due time and its last run
        #[arg(long, conflicts_with = "in_doubt")]
        jobs: bool,
    },
    /// Shows the holders, the waiters, the saved result and the doubt of a key, and the last 20
    /// runs of a job
    #[command(after_help = "Examples:
  distlock show order:42 --result
  distlock show report")]
    Show {
        #[arg(value_parser = any_key())]
        key: String,
        /// Also prints the saved result, which may contain personal data
        #[arg(long)]
        result: bool,
        /// Shows the key again every two seconds, or less often if that is slow
        #[arg(long, short)]
        watch: bool,
    },
    /// Runs a scheduled job once now, on one of its replicas
    #[command(after_help = HELP_OF_TRIGGER)]
    Trigger {
        #[arg(value_parser = checked_key())]
        key: String,
        /// Redoes the period with this due time, as `show` prints it
        #[arg(long, value_name = "TIME", value_parser = date)]
        due: Option<SystemTime>,
        /// Returns only when the run has ended, and exits with 1 unless it has succeeded
        #[arg(long, short)]
        wait: bool,
    },
    /// Skips the due times of a scheduled job. A run in progress may finish
    #[command(after_help = "Examples:
  distlock pause report
  distlock pause report --for 2h")]
    Pause {
        #[arg(value_parser = checked_key())]
        key: String,
        /// Ends the pause after this time, up to 365d. Default: until `resume`
        #[arg(long = "for", value_name = "TIME", value_parser = duration)]
        time: Option<Duration>,
    },
    /// Ends the pause of a job. Skipped due times aren't made up for
    #[command(
        alias = "unpause",
        after_help = "Example:
  distlock resume report"
    )]
    Resume {
        #[arg(value_parser = checked_key())]
        key: String,
    },
    /// Stops the holders of a lock. The next caller gets it once they have stopped
    #[command(
        after_help = "A job's run is then repeated, unless it was triggered or its next due time has come. To \
                            prevent that, pause the job first.

Example:
  distlock revoke order:42 --wait"
    )]
    Revoke {
        #[arg(value_parser = any_key())]
        key: String,
        /// Returns only when these holders have released the lock, or their leases have ended
        #[arg(long, short)]
        wait: bool,
    },
    /// Ends the doubt of a key whose work was done. Later calls get this result
    #[command(after_help = "Example:
  distlock resolve order:42 '{\"id\":7}'")]
    Resolve {
        #[arg(value_parser = any_key())]
        key: String,
        /// What the function would have returned in its `Ok`, as JSON: '"receipt 7"' or '{"id":7}'.
        /// For `run`, it is null
        #[arg(value_parser = json, allow_negative_numbers = true)]
        result: Box<RawValue>,
    },
    /// Deletes a saved result or ends a doubt, so that the next call does the work again. Refuses
    /// while the work may still be running. Also removes a job that has left the code
    #[command(after_help = "Example:
  distlock forget order:42 --in-doubt

A second payment needs a new key: a process that is still retrying its save can bring the result back.")]
    Forget(Forget),
    /// Creates or repairs the tables in PostgreSQL or MySQL
    Migrate,
    /// Checks the store's settings, and says what to change
    Doctor,
    /// Prints the completions for a shell
    Completions { shell: Shell },
}

#[derive(Args)]
pub(crate) struct Forget {
    #[arg(value_parser = any_key())]
    pub(crate) key: String,
    /// Only ends a doubt, and keeps a result that a call has saved meanwhile. Refuses until the
    /// attempt's `settle` has passed
    #[arg(long)]
    pub(crate) in_doubt: bool,
    /// Only ends the doubt about the attempt with this token, which `show` prints
    #[arg(long, requires = "in_doubt", value_parser = name)]
    pub(crate) token: Option<String>,
    /// Ends the doubt although `settle` hasn't passed
    #[arg(long, requires = "in_doubt")]
    pub(crate) force: bool,
}

#[derive(Args)]
pub(crate) struct Run {
    /// Annotated functions with the same key exclude the command
    #[arg(value_parser = checked_key())]
    pub(crate) key: String,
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
    #[arg(
        long,
        value_name = "TIME",
        value_parser = duration,
        conflicts_with_all = ["permits", "read"]
    )]
    pub(crate) idempotent: Option<Duration>,
    /// After a crash or a failure, doesn't start the command again until somebody runs `resolve` or
    /// `forget`, or until the time of --keep-doubt is over
    #[arg(long, requires = "idempotent")]
    pub(crate) at_most_once: bool,
    /// How long a crash or a failure blocks the command if nobody decides, up to 365d. After that,
    /// the command runs again. Default: the time of --idempotent
    #[arg(long, value_name = "TIME", value_parser = duration, requires = "at_most_once")]
    pub(crate) keep_doubt: Option<Duration>,
    /// The exit codes which prove that the command has had no effect, such as 1,64. After these, it
    /// may run again
    #[arg(
        long,
        value_name = "CODES",
        value_delimiter = ',',
        requires = "at_most_once",
        value_parser = clap::value_parser!(u8).range(1..)
    )]
    pub(crate) definite: Vec<u8>,
    /// Names the saved result. An annotated function with this `name` or path shares it
    #[arg(long, requires = "idempotent", default_value = "distlock run")]
    pub(crate) name: String,
    /// The exit code if the lock is busy
    #[arg(long, short = 'E', value_name = "CODE", default_value_t = BUSY)]
    pub(crate) conflict_exit_code: u8,
    /// Prints nothing if the lock is busy or the work is done. Errors are still printed
    #[arg(long, short)]
    pub(crate) quiet: bool,
    #[command(flatten)]
    pub(crate) program: Program,
}

#[derive(Args)]
pub(crate) struct Schedule {
    /// Names the job. A scheduled function with the same key shares it
    #[arg(value_parser = checked_key())]
    pub(crate) key: String,
    /// Due at each multiple of this time since 1970, such as 15m
    #[arg(
        long,
        value_name = "TIME",
        value_parser = duration,
        required_unless_present = "cron",
        conflicts_with_all = ["cron", "tz"]
    )]
    pub(crate) every: Option<Duration>,
    /// Due at these times, such as '0 2 * * *', or '30 0 2 * * *' with the second first
    #[arg(long, value_name = "FIELDS")]
    pub(crate) cron: Option<String>,
    /// The time zone of --cron, such as Europe/Berlin. Default: UTC, whatever TZ and `CRON_TZ` say
    #[arg(long, value_name = "ZONE")]
    pub(crate) tz: Option<String>,
    /// Skips a run that can't start within this time. Default: until the next one is due
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(crate) start_within: Option<Duration>,
    /// How often a failing run is tried, over all machines
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    pub(crate) attempts: u32,
    /// How often to ask the store for triggers, up to 30m, or `off`. Default: 1s
    #[arg(long, value_name = "TIME", value_parser = interval)]
    pub(crate) trigger_poll: Option<Interval>,
    #[command(flatten)]
    pub(crate) program: Program,
}

#[derive(Args)]
pub(crate) struct Program {
    /// About how long the lock stays held after a crash. It is renewed while the command runs
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "30s")]
    pub(crate) ttl: Duration,
    /// Stops a command that runs for longer than this
    #[arg(long, value_name = "TIME", value_parser = limit)]
    pub(crate) max_hold: Option<Duration>,
    /// The time from SIGTERM to SIGKILL when the command is stopped. The end of the lease cuts it
    /// short
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "10s")]
    pub(crate) kill_after: Duration,
    /// On the first SIGTERM, lets a running command finish, and counts it by its exit code. A second
    /// signal is forwarded. The command gets no controlling terminal. Under systemd, set
    /// `KillMode=mixed` and a long `TimeoutStopSec`
    #[arg(long)]
    pub(crate) drain: bool,
    /// The program and its arguments. No shell reads them. Options of distlock stand before it
    #[arg(trailing_var_arg = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

// The library reads the environment variables, because clap can't strip their quotes and white
// space.
#[allow(clippy::doc_markdown, reason = "these comments are the help text")]
#[derive(Args)]
#[command(next_help_heading = "Store")]
pub(crate) struct Store {
    /// Such as `redis://host`. Other users can see an argument, so pass a password in the variable
    /// [env: DISTLOCK_URL]
    #[arg(long, global = true)]
    pub(crate) url: Option<String>,
    /// The `prefix` of your services on Redis and etcd, with its colon. Default: `lock:` [env:
    /// DISTLOCK_STORE_PREFIX]
    #[arg(
        long = "store-prefix",
        id = "store-prefix",
        global = true,
        value_name = "PREFIX",
        value_parser = prefix
    )]
    pub(crate) prefix: Option<String>,
    /// How many replicas of Redis must confirm a lock [env: DISTLOCK_REPLICA_ACKS]
    #[arg(long, global = true, value_name = "NUMBER")]
    pub(crate) replica_acks: Option<u32>,
    /// The name that others see for this holder. Default: host/pid [env: DISTLOCK_OWNER]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) owner: Option<String>,
    /// How long to wait for a connection, and for an answer. Default: 3s [env: DISTLOCK_TIMEOUT]
    #[arg(long, global = true, value_name = "TIME", value_parser = duration)]
    pub(crate) timeout: Option<Duration>,
    /// The authorities to trust, in PEM [env: DISTLOCK_CACERT]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) cacert: Option<PathBuf>,
    /// The client certificate, in PEM [env: DISTLOCK_CERT]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// Its private key, in PEM [env: DISTLOCK_CERT_KEY]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) cert_key: Option<PathBuf>,
}

impl Command {
    /// Returns whether the subcommand is repeated until the user ends it.
    pub(crate) fn is_watch(&self) -> bool {
        matches!(
            self,
            Command::Status { watch: true, .. }
                | Command::List { watch: true, .. }
                | Command::Show { watch: true, .. }
        )
    }
}

impl Arguments {
    /// Parses the command line, or exits with a usage error.
    ///
    /// clap quotes a wrong argument, which may be a misplaced URL with a password. So whatever
    /// follows `://` in an argument is redacted from the message.
    pub(crate) fn read() -> Arguments {
        Arguments::try_parse()
            .and_then(Arguments::with_key_checked)
            .unwrap_or_else(|error| {
                // `--help` and `--version` are errors to clap, too.
                if !error.use_stderr() {
                    error.exit();
                }

                let mut text = error.to_string();
                for argument in std::env::args_os() {
                    if let Some((_, secret)) = argument.to_string_lossy().split_once("://")
                        && !secret.is_empty()
                    {
                        text = text.replace(secret, "..");
                    }
                }

                for line in text.lines() {
                    eprintln!("{}", printable(line));
                }
                std::process::exit(error.exit_code())
            })
    }

    /// Rejects a key after `--`, unless it begins with `-`. In `run $UNSET -- program argument`,
    /// clap would take the program for the key.
    fn with_key_checked(mut self) -> Result<Arguments, clap::Error> {
        if let Command::Run(Run { key, program, .. })
        | Command::Schedule(Schedule { key, program, .. }) = &mut self.command
            && std::env::args_os()
                .skip_while(|argument| argument != "--")
                .count()
                > program.command.len() + 1
        {
            if !key.starts_with('-') {
                let text = "the key is missing before `--`; check the variable that it comes from";
                return Err(Arguments::command().error(ErrorKind::MissingRequiredArgument, text));
            }

            // In `run -- -key -- program`, clap leaves the second `--` in the command.
            if program.command.len() > 1
                && program.command.first().is_some_and(|first| first == "--")
            {
                program.command.remove(0);
            }
        }

        Ok(self)
    }
}

/// Parses a key, which may be between the markers that `quoting.rs` describes.
fn any_key() -> impl TypedValueParser<Value = String> {
    OsStringValueParser::new().try_map(|argument: OsString| match argument.to_str() {
        Some(text) => Ok(text.to_owned()),
        None => unmarked(&argument),
    })
}

/// Parses a key, and rejects stray characters unless the key is between markers.
fn checked_key() -> impl TypedValueParser<Value = String> {
    OsStringValueParser::new().try_map(|argument: OsString| match argument.to_str() {
        Some(text) => name(text),
        None => unmarked(&argument),
    })
}

/// Parses a key or a prefix, and rejects stray characters. With one of them, the key would name
/// another lock, and exclude nobody.
fn name(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        Err("it is empty; check the variable that it comes from")
    } else if text.contains('\r') {
        Err(
            "it has a carriage return; convert the script or the file that it comes from to Unix \
             line endings",
        )
    } else if text.contains('\u{feff}') {
        Err("it has a byte order mark; save the file that it comes from as UTF-8 without one")
    } else if unquoted(text) != text {
        Err(
            "it has white space or quotes around it, which would be part of the lock's name; \
             remove them",
        )
    } else {
        Ok(text.to_owned())
    }
}

/// Strips a byte order mark, white space and surrounding quotes, as the library does for a URL.
pub(crate) fn unquoted(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}').trim();
    ['"', '\'']
        .into_iter()
        .find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote))
        .map_or(text, str::trim)
}

/// Parses `--store-prefix`. A service may use the empty prefix, so that is accepted, and
/// `connect.rs` warns of it.
fn prefix(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Ok(String::new());
    }

    let prefix = name(text).map_err(|why| {
        format!(
            "{why}. If your data is under this prefix, percent-encode it in `?prefix=` of the URL"
        )
    })?;
    prefix_setting(&prefix).map(|_| prefix)
}

/// Has the library read a prefix as from a configuration file, where it looks for traces of a paste.
pub(crate) fn prefix_setting(prefix: &str) -> Result<Config, String> {
    let prefix = Some(prefix).filter(|prefix| !prefix.is_empty());
    serde_json::from_value(serde_json::json!({ "prefix": prefix }))
        .map_err(|error| error.to_string().replace("invalid value of `prefix`: ", ""))
}

/// Validates JSON and keeps its text, so that no digit of a large number is lost.
fn json(text: &str) -> Result<Box<RawValue>, String> {
    let text = text.trim_start_matches('\u{feff}').to_owned();
    RawValue::from_string(text).map_err(|error| {
        format!("it isn't JSON: {error}; a text needs its quotes, as in '\"receipt 7\"'")
    })
}

fn duration(text: &str) -> Result<Duration, String> {
    distlock_duration::parse_or_seconds(text).map_err(|problem| format!("it {problem}"))
}

/// An interval, or `None` for `off`.
#[derive(Clone, Copy)]
pub(crate) struct Interval(pub(crate) Option<Duration>);

fn interval(text: &str) -> Result<Interval, String> {
    if text.trim().eq_ignore_ascii_case("off") {
        return Ok(Interval(None));
    }
    duration(text).map(|time| Interval(Some(time)))
}

/// Parses a time as the command and the log show it: a date with its offset, or seconds since 1970.
fn date(text: &str) -> Result<SystemTime, String> {
    let text = unquoted(text);
    let of_date = || {
        let nanos = text.parse::<jiff::Timestamp>().ok()?.as_nanosecond();
        let seconds = u64::try_from(nanos / 1_000_000_000).ok()?;
        Some(Duration::new(
            seconds,
            (nanos % 1_000_000_000).try_into().ok()?,
        ))
    };

    let time = text.parse().ok().map(Duration::from_secs).or_else(of_date);
    time.and_then(|time| UNIX_EPOCH.checked_add(time))
        .ok_or_else(|| {
            "write a date and a time with its offset, as in 2027-01-04T02:00:00Z or \
         2027-01-04T02:00+01:00"
                .to_owned()
        })
}

/// Parses `--max-hold`, and rejects 0. To `timeout` that means no limit, but here it would stop
/// every command at once.
fn limit(text: &str) -> Result<Duration, String> {
    let time = duration(text)?;
    if time.is_zero() {
        return Err("it is 0; leave the option out for no limit".to_owned());
    }
    Ok(time)
}
