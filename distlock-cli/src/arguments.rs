//! The command-line arguments.
//!
//! The doc comments on the clap items in this file are the `--help` text.

mod values;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::error::ErrorKind;
use clap::{Args, CommandFactory, Parser, Subcommand};
use clap_complete::Shell;
use serde_json::value::RawValue;

pub(crate) use self::values::Interval;
use self::values::{
    any_key, checked_key, date, duration, interval, json, keep, limit, name, prefix, retention,
    token,
};
use crate::escape::printable;
use crate::failure::BUSY;
use crate::messages;

/// The longest time for which distlock saves a result.
pub(crate) const MAX_KEEP: Duration = Duration::from_hours(365 * 24);

const EXIT_CODES: &str = "Examples:
  distlock status                         Find problems that need your attention
  distlock show order:42                  See who holds a lock and who is waiting for it
  distlock run backup -- ./backup.sh      Run a command while holding a lock
  distlock trigger report --wait          Run a scheduled job now
  distlock pause report --for 2h          Pause a scheduled job for two hours

Exit codes:
  0    success
  1    there was nothing to revoke, resolve, forget, restore or remove, or `status` or `doctor`
       found a problem
  2    invalid arguments
  125  the store is unreachable or rejected the request";

const EXIT_CODES_OF_RUN: &str =
    "The command can read the lock's key from the DISTLOCK_KEY environment variable. If the lock \
     is exclusive, DISTLOCK_FENCING_TOKEN is also set.

Examples:
  distlock run backup --wait 10m -- ./backup.sh
  distlock run \"report:$(date -u -I)\" --idempotent 48h -- ./report.sh
  distlock run order:42 --idempotent 24h --at-most-once -- ./notify.sh 42

Exit codes:
  distlock normally exits with the command's exit code. If a signal terminates the command,
  distlock terminates with the same signal. It also uses these codes:
  75   the lock is busy, so the command didn't run
  76   the lock was lost or revoked while the command was running
  77   the key is in doubt after an earlier run with --at-most-once, so the command didn't run
  124  the command was stopped because it reached --max-hold
  125  the store is unreachable or rejected the request, so the command didn't run
  126  the command can't be executed
  127  the command doesn't exist";

const HELP_OF_SCHEDULE: &str =
    "Start the same `distlock schedule` command on each of your machines. Whenever the job is due, \
     one of them runs it.

distlock sets these environment variables for the command: DISTLOCK_KEY, DISTLOCK_FENCING_TOKEN
and DISTLOCK_DUE (the time at which the run was due).

Examples:
  distlock schedule cleanup --every 15m -- ./cleanup.sh
  distlock schedule report --cron '0 2 * * *' --tz Europe/Berlin -- ./report.sh";

const HELP_OF_STATUS: &str = "Examples:
  distlock status --watch
  distlock status --held-over 1m
  distlock status --json | jq .problems

Exit codes (when no key is given):
  0    no problems were found
  1    a key is in doubt, or a job has failed or is hanging, overdue or unreadable, or a lock
       has been held for longer than --held-over
  125  the store is unreachable or rejected the request";

const HELP_OF_TRIGGER: &str =
    "The triggered run normally starts within a few seconds. If another run is in progress or \
     already due, that run goes first. Triggering a job doesn't change its schedule, and works \
     even while the job is paused.

Examples:
  distlock trigger report
  distlock trigger report --wait && echo done
  distlock trigger report --due 2027-01-04T01:00:00Z --wait

Exit codes:
  0    the run started or was queued (with --wait: the run succeeded)
  1    the run failed, was interrupted or was skipped (only with --wait)
  2    there is no job with this key, or --due is not one of the job's past due times
  69   no replica picked up the trigger, so it was withdrawn
  75   a triggered run is already queued for a different due time
  125  the store is unreachable or rejected the request";

/// Run commands under a distributed lock, manage scheduled jobs, and inspect or revoke locks
#[derive(Parser)]
#[command(name = "distlock", version, after_help = EXIT_CODES)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
    /// Print JSON instead of a table. Has no effect on `run` or `schedule`
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Print all of distlock's log messages to stderr
    #[arg(long, short, global = true)]
    pub(crate) verbose: bool,
    #[command(flatten)]
    pub(crate) store: Store,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Run a command while holding a lock, like flock but across machines (Unix only)
    #[command(after_help = EXIT_CODES_OF_RUN)]
    Run(Run),
    /// Run a command on a schedule, with one of your machines handling each run (Unix only)
    #[command(after_help = HELP_OF_SCHEDULE)]
    Schedule(Schedule),
    /// Show a summary of the longest-held and busiest locks, in-doubt keys and scheduled jobs
    #[command(after_help = HELP_OF_STATUS)]
    Status {
        /// Show only this key, as `distlock show` does
        #[arg(value_parser = any_key())]
        key: Option<String>,
        /// Refresh the output every two seconds, or less often if the store is slow
        #[arg(long, short)]
        watch: bool,
        /// Also print the saved result (requires a key)
        #[arg(long, requires = "key")]
        result: bool,
        /// Treat any lock that has been held for longer than this as a problem, unless it is
        /// suspended. Leaders, long jobs and locks with a long `min_hold` can match too
        #[arg(long, value_name = "TIME", value_parser = duration, conflicts_with = "key")]
        held_over: Option<Duration>,
    },
    /// List held locks, in-doubt keys or scheduled jobs
    #[command(after_help = "Examples:
  distlock list order:
  distlock list --in-doubt
  distlock list --jobs --json")]
    List {
        /// List only the keys that begin with this prefix. Wildcards are not supported
        #[arg(default_value = "", hide_default_value = true, value_parser = any_key())]
        prefix: String,
        /// Refresh the output every two seconds, or less often if the store is slow
        #[arg(long, short)]
        watch: bool,
        /// List in-doubt keys instead of locks. A key is in doubt if an attempt started but left no
        /// result, so the work may or may not have been done
        #[arg(long)]
        in_doubt: bool,
        /// List scheduled jobs instead of locks, with each job's next due time and last run
        #[arg(long, conflicts_with = "in_doubt")]
        jobs: bool,
    },
    /// Show a key's holders, waiters and saved result, and whether the key is in doubt. For a job,
    /// also show the last 20 runs
    #[command(after_help = "Examples:
  distlock show order:42 --result
  distlock show report")]
    Show {
        /// The key, without the store's prefix
        #[arg(value_parser = any_key())]
        key: String,
        /// Also print the saved result, which may contain personal data
        #[arg(long)]
        result: bool,
        /// Refresh the output every two seconds, or less often if the store is slow
        #[arg(long, short)]
        watch: bool,
    },
    /// Run a scheduled job now, on one of its replicas
    #[command(after_help = HELP_OF_TRIGGER)]
    Trigger {
        /// The job's key
        #[arg(value_parser = checked_key())]
        key: String,
        /// Rerun the job for a past due time. Use the time that `distlock show` prints
        #[arg(long, value_name = "TIME", value_parser = date)]
        due: Option<SystemTime>,
        /// Wait for the run to finish, and exit with 1 if it didn't succeed
        #[arg(long, short)]
        wait: bool,
    },
    /// Pause a job, so that its scheduled runs are skipped. A run in progress is allowed to finish
    #[command(after_help = "Examples:
  distlock pause report
  distlock pause report --for 2h")]
    Pause {
        /// The job's key
        #[arg(value_parser = checked_key())]
        key: String,
        /// How long to pause the job, up to 365d. Default: until you run `distlock resume`
        #[arg(long = "for", value_name = "TIME", value_parser = duration)]
        time: Option<Duration>,
    },
    /// Resume a paused job. The job doesn't catch up on the runs that it skipped
    #[command(after_help = "Example:
  distlock resume report")]
    Resume {
        /// The job's key
        #[arg(value_parser = checked_key())]
        key: String,
    },
    /// Remove a job that you no longer run, so that it isn't reported as overdue. The job reappears
    /// if a replica still schedules it
    #[command(after_help = "Example:
  distlock remove-job report")]
    RemoveJob {
        /// The job's key
        #[arg(value_parser = any_key())]
        key: String,
    },
    /// Revoke a lock from its current holders. The next caller can acquire the lock once they have
    /// stopped. A suspended lock is freed immediately
    #[command(
        after_help = "If you revoke a running job's lock, the run is repeated, unless it was \
                      triggered manually or the next run is already due. To prevent the repeat, \
                      pause the job first.

Examples:
  distlock revoke order:42 --wait
  distlock revoke exports --token 0f8fad5b-d9cb-469f-a165-70867728950e"
    )]
    Revoke(Revoke),
    /// Save a result for an in-doubt key whose work you know was done. Later calls return this
    /// result
    #[command(after_help = "Example:
  distlock resolve order:42 '{\"id\":7}'")]
    Resolve {
        /// The key, without the store's prefix
        #[arg(value_parser = any_key())]
        key: String,
        /// The `Ok` value that the function would have returned, as JSON, such as '"receipt 7"' or
        /// '{"id":7}'. If the key belongs to `distlock run`, pass null
        #[arg(value_parser = json, allow_negative_numbers = true)]
        result: Box<RawValue>,
    },
    /// Delete a saved result, so that the next call does the work again. With --in-doubt, clear a
    /// key that is in doubt instead. Fails if the work may still be running
    #[command(after_help = "Examples:
  distlock forget order:42
  distlock forget order:42 --in-doubt

To repeat work on purpose, such as a second payment for an order, use a new key instead.
A deleted result can reappear if a process is still trying to save it.")]
    Forget(Forget),
    /// Undo `forget`, unless the key has been used since. At a terminal, `forget` prints the whole
    /// command, which passes the deleted record on standard input
    Restore(Restore),
    /// Create or repair distlock's tables in PostgreSQL or MySQL
    Migrate,
    /// Check the store's configuration and suggest fixes
    Doctor,
    /// Print a shell completion script
    Completions { shell: Shell },
}

#[derive(Args)]
pub(crate) struct Revoke {
    /// The key, without the store's prefix
    #[arg(value_parser = any_key())]
    pub(crate) key: String,
    /// Revoke only the holder that has this token, which `distlock show` prints
    #[arg(long, value_parser = token)]
    pub(crate) token: Option<String>,
    /// Wait until the revoked holders have released the lock or their leases have expired
    #[arg(long, short)]
    pub(crate) wait: bool,
}

#[derive(Args)]
pub(crate) struct Forget {
    /// The key, without the store's prefix
    #[arg(value_parser = any_key())]
    pub(crate) key: String,
    /// Clear the key only if it is still in doubt, and never delete a saved result. Fails if the
    /// attempt's `settle` time hasn't passed yet
    #[arg(long)]
    pub(crate) in_doubt: bool,
    /// Clear the key only if the in-doubt attempt has this token, which `distlock show` prints
    #[arg(long, requires = "in_doubt", value_parser = name)]
    pub(crate) token: Option<String>,
    /// Clear an in-doubt key even if the attempt's `settle` time hasn't passed yet. Requires
    /// --in-doubt. To delete a saved result, leave out both flags
    #[arg(long, requires = "in_doubt")]
    pub(crate) force: bool,
}

#[derive(Args)]
pub(crate) struct Restore {
    /// The key, without the store's prefix
    #[arg(value_parser = any_key())]
    pub(crate) key: String,
    /// The record is an attempt that puts the key in doubt, and not a saved result
    #[arg(long)]
    pub(crate) in_doubt: bool,
    /// Store the input even if it isn't one of distlock's records, such as an encrypted result
    #[arg(long)]
    pub(crate) raw: bool,
    /// How long to store the record, from 1s to 365d
    #[arg(long = "for", value_name = "TIME", value_parser = keep)]
    pub(crate) keep: Duration,
}

#[derive(Args)]
pub(crate) struct Run {
    /// The key to lock. Annotated Rust functions with the same key use the same lock
    #[arg(value_parser = checked_key())]
    pub(crate) key: String,
    /// How long to wait for a busy lock, such as 90s or 2h. Default: don't wait
    #[arg(long, short, value_name = "TIME", value_parser = duration)]
    pub(crate) wait: Option<Duration>,
    /// How many commands may hold the lock at the same time
    #[arg(long, value_name = "NUMBER")]
    pub(crate) permits: Option<u32>,
    /// Acquire a read lock, which other readers can hold at the same time
    #[arg(long, conflicts_with = "permits")]
    pub(crate) read: bool,
    /// How long to skip the command after a successful run, such as 24h. A number without a unit
    /// means seconds. The time counts from the end of the run, so for daily work, put the date in
    /// the key, or every other day is skipped
    #[arg(
        long,
        value_name = "TIME",
        value_parser = retention,
        conflicts_with_all = ["permits", "read"]
    )]
    pub(crate) idempotent: Option<Duration>,
    /// After a crash or failure, don't run the command again until you run `distlock resolve` or
    /// `distlock forget --in-doubt`, or until the --keep-doubt time has passed. Requires
    /// --idempotent. Pass this flag on every run, because a run without it doesn't record its own
    /// failure, so the next run repeats the work
    #[arg(long, requires = "idempotent")]
    pub(crate) at_most_once: bool,
    /// How long the key stays in doubt after a crash or failure, up to 365d. After this time, the
    /// command can run again even if nobody has resolved the key. Default: the value of
    /// --idempotent
    #[arg(long, value_name = "TIME", value_parser = retention, requires = "at_most_once")]
    pub(crate) keep_doubt: Option<Duration>,
    /// Exit codes that prove the command had no effect, such as 1,64. If the command exits with one
    /// of these codes, it is allowed to run again
    #[arg(
        long,
        value_name = "CODES",
        value_delimiter = ',',
        requires = "at_most_once",
        value_parser = clap::value_parser!(u8).range(1..)
    )]
    pub(crate) definite: Vec<u8>,
    /// The name to save the result under. To share the result with an annotated Rust function, pass
    /// the function's `name` or path
    #[arg(long, requires = "idempotent", default_value = "distlock run")]
    pub(crate) name: String,
    /// The exit code to use if the lock is busy
    #[arg(long, short = 'E', value_name = "CODE", default_value_t = BUSY)]
    pub(crate) conflict_exit_code: u8,
    /// Print nothing if the lock is busy or the work is already done. Errors are still printed
    #[arg(long, short)]
    pub(crate) quiet: bool,
    #[command(flatten)]
    pub(crate) program: Program,
}

#[derive(Args)]
pub(crate) struct Schedule {
    /// The key that identifies the job. A scheduled Rust function with the same key is treated as
    /// the same job
    #[arg(value_parser = checked_key())]
    pub(crate) key: String,
    /// Run at this interval, such as 15m. Intervals are counted from the Unix epoch
    #[arg(
        long,
        value_name = "TIME",
        value_parser = duration,
        required_unless_present = "cron",
        conflicts_with_all = ["cron", "tz"]
    )]
    pub(crate) every: Option<Duration>,
    /// Run on this cron schedule, such as '0 2 * * *'. To specify seconds, add a field at the
    /// start, as in '30 0 2 * * *'
    #[arg(long, value_name = "FIELDS")]
    pub(crate) cron: Option<String>,
    /// The time zone for --cron, such as Europe/Berlin. Default: UTC, even if `TZ` or `CRON_TZ` is
    /// set
    #[arg(long, value_name = "ZONE")]
    pub(crate) tz: Option<String>,
    /// How late a run may start before it is skipped. Default: until the next run is due
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(crate) start_within: Option<Duration>,
    /// The maximum number of attempts for a failing run, counted across all machines
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    pub(crate) attempts: u32,
    /// How often to poll the store for manual triggers: an interval of up to 30m, or `off`.
    /// Default: 1s
    #[arg(long, value_name = "TIME", value_parser = interval)]
    pub(crate) trigger_poll: Option<Interval>,
    #[command(flatten)]
    pub(crate) program: Program,
}

#[derive(Args)]
pub(crate) struct Program {
    /// Roughly how long the lock stays held after a crash. The lock is renewed automatically while
    /// the command runs
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "30s")]
    pub(crate) ttl: Duration,
    /// Stop the command if it runs for longer than this
    #[arg(long, value_name = "TIME", value_parser = limit)]
    pub(crate) max_hold: Option<Duration>,
    /// How long to wait between SIGTERM and SIGKILL when stopping the command, or the processes
    /// that it left behind. SIGKILL is sent sooner if the lease is about to expire
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "10s")]
    pub(crate) kill_after: Duration,
    /// On the first SIGTERM, let the running command finish, and use its exit code to decide
    /// whether it succeeded. A second signal is forwarded to the command. With this option, the
    /// command has no controlling terminal. Under systemd, set `KillMode=mixed` and a long
    /// `TimeoutStopSec`
    #[arg(long)]
    pub(crate) drain: bool,
    /// The program to run and its arguments, which are not interpreted by a shell. Put distlock's
    /// own options before the program
    #[arg(trailing_var_arg = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

// These options don't use clap's `env` attribute, because clap can't strip quotes and whitespace
// from a variable's value. The library reads the environment variables instead.
#[allow(clippy::doc_markdown, reason = "these comments are the help text")]
#[derive(Args)]
#[command(next_help_heading = "Store")]
pub(crate) struct Store {
    /// The store's URL, such as `redis://host`. If it contains a password, use the environment
    /// variable instead, because other users can see command-line arguments [env: DISTLOCK_URL]
    #[arg(long, global = true)]
    pub(crate) url: Option<String>,
    /// The key prefix that your services use, including any trailing colon. This is the same as
    /// `?prefix=` in the URL. Default: `lock:` on Redis and etcd [env: DISTLOCK_STORE_PREFIX]
    #[arg(
        long = "store-prefix",
        id = "store-prefix",
        global = true,
        value_name = "PREFIX",
        value_parser = prefix
    )]
    pub(crate) prefix: Option<String>,
    /// How many Redis replicas must confirm a lock [env: DISTLOCK_REPLICA_ACKS]
    #[arg(long, global = true, value_name = "NUMBER")]
    pub(crate) replica_acks: Option<u32>,
    /// The name to show as the lock's holder. Default: host/pid [env: DISTLOCK_OWNER]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) owner: Option<String>,
    /// The timeout for connecting to the store, and for each request. Default: 3s [env:
    /// DISTLOCK_TIMEOUT]
    #[arg(long, global = true, value_name = "TIME", value_parser = duration)]
    pub(crate) timeout: Option<Duration>,
    /// The CA certificates to trust, in PEM format [env: DISTLOCK_CACERT]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) cacert: Option<PathBuf>,
    /// The client certificate, in PEM format [env: DISTLOCK_CERT]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// The client certificate's private key, in PEM format [env: DISTLOCK_CERT_KEY]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) cert_key: Option<PathBuf>,
}

impl Command {
    /// Returns whether `--watch` is set, which repeats the subcommand until the user stops it.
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
    /// clap's errors quote the invalid argument, which may be a misplaced URL with a password. To
    /// avoid leaking it, anything that follows `://` in an argument is redacted from the message.
    pub(crate) fn read() -> Arguments {
        Arguments::try_parse()
            .and_then(Arguments::with_key_checked)
            .unwrap_or_else(|error| {
                messages::flush(Duration::MAX);

                // clap also returns `--help` and `--version` as errors. Let it print those
                // unchanged.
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
                    messages::write(printable(line) + "\n");
                }
                messages::flush(Duration::MAX);
                std::process::exit(error.exit_code())
            })
    }

    /// Rejects a key that comes after `--`, unless the key begins with `-`. This catches an unset
    /// shell variable in `run $KEY -- program argument`, where clap would mistake `program` for the
    /// key.
    fn with_key_checked(mut self) -> Result<Arguments, clap::Error> {
        if let Command::Run(Run { key, program, .. })
        | Command::Schedule(Schedule { key, program, .. }) = &mut self.command
            && std::env::args_os()
                .skip_while(|argument| argument != "--")
                .count()
                > program.command.len() + 1
        {
            if !key.starts_with('-') {
                let text = "the key is missing before `--`; if it comes from a shell variable, \
                            check that the variable is set";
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
