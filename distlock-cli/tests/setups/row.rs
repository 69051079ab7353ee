//! Runs commands on one setup, and records their outcomes. A setup is called a *row*, and each
//! command is one of its *steps*.
//!
//! A step is a shell command line without the word `distlock`. It may begin with environment
//! variables. These placeholders stand for values that vary between runs or are too long to read:
//!
//! - `$URL` is the row's URL.
//! - `JOB [CODE]` is a program that prints that it ran, and exits with `CODE`, or 0 by default.
//! - `HOLD` is similar, but keeps running until the row tells it to exit.

use tokio::process::Command;
use tokio::sync::Semaphore;

use crate::process::{Ended, HOLD, JOB, Running};
use crate::table::{Step, Table};

/// Limits how many commands run concurrently. All rows run in parallel, and without a limit their
/// commands would starve the servers and the lock holders of CPU time.
static TURNS: Semaphore = Semaphore::const_new(6);

pub(crate) struct Row<'a> {
    table: &'a Table,
    name: String,
    url: String,
    variables: Vec<(String, String)>,
    wrapper: Vec<String>,
}

impl<'a> Row<'a> {
    pub(crate) fn new(table: &'a Table, name: String, url: String) -> Row<'a> {
        Row {
            table,
            name,
            url,
            variables: Vec::new(),
            wrapper: Vec::new(),
        }
    }

    /// Sets an environment variable for every command in this setup.
    pub(crate) fn env(mut self, name: &str, value: &str) -> Self {
        self.variables.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Runs every command in this setup through a wrapper program, such as `setpriv`.
    pub(crate) fn under(mut self, wrapper: Vec<String>) -> Self {
        self.wrapper = wrapper;
        self
    }

    /// Runs a command, and records its exit code and how many times the wrapped program ran.
    pub(crate) async fn run(&self, line: &str) {
        let ended = self.output(line).await;
        self.push_run(line, &ended);
    }

    /// Runs a command twice, and expects the wrapped program to run at most once.
    pub(crate) async fn run_twice(&self, line: &str) {
        let first = self.output(line).await;
        let second = self.output(line).await;
        let runs = first.runs() + second.runs();
        assert!(runs <= 1, "{}: `{line}` has repeated its work", self.name);

        let outcome = format!("{}, {}, runs {runs}", first.exit(), second.exit());
        self.push(&format!("twice: {line}"), outcome, &second.stderr);
    }

    /// Runs a command that must not write to stderr, because cron would email that output.
    pub(crate) async fn run_silently(&self, line: &str) {
        let ended = self.output(line).await;
        let stderr = match &*ended.stderr {
            "" => "silent",
            _ => "not silent",
        };
        let outcome = format!("{}, runs {}, {stderr}", ended.exit(), ended.runs());
        self.push(line, outcome, &ended.stderr);
    }

    /// Runs a command, and records whether its output contains `text`.
    pub(crate) async fn look_for(&self, line: &str, text: &str) {
        let ended = self.output(line).await;
        let has_text = ended.stdout.contains(text);
        let verb = if has_text { "shows" } else { "lacks" };
        let outcome = format!("{}, {verb} {text}", ended.exit());
        self.push(line, outcome, &ended.stderr);
    }

    /// Runs `doctor`, which exits with 1 if it rejects the setup.
    pub(crate) async fn doctor(&self) {
        let ended = self.output("doctor").await;
        self.push("doctor", ended.exit(), &ended.stdout);
    }

    /// Starts a `schedule` command, waits for the job to run, and then stops the command with
    /// SIGTERM, as a service manager would.
    pub(crate) async fn schedule(&self, line: &str) {
        let running = self.start(line).await;
        running.terminate();
        let ended = running.end().await;
        let runs = match ended.runs() {
            0 => "never runs",
            _ => "runs",
        };
        let outcome = format!("{}, {runs}", ended.exit());
        self.push(line, outcome, &ended.stderr);
    }

    /// Starts a command, and waits until the wrapped program is running or the command has exited.
    pub(crate) async fn start(&self, line: &str) -> Running {
        let mut running = self.spawn(line);
        running.until_program_runs().await;
        running
    }

    /// Tells a running `HOLD` program to exit, and records the outcome like [`Self::run`].
    pub(crate) async fn end(&self, running: Running) {
        let line = running.line.clone();
        let ended = running.end().await;
        self.push_run(&line, &ended);
    }

    /// Records data that the test read directly from the store, such as a list of key names.
    pub(crate) fn observe(&self, name: &str, fact: &[String]) {
        self.push(name, format!("{fact:?}"), "");
    }

    /// Starts a command without waiting for it.
    pub(crate) fn spawn(&self, line: &str) -> Running {
        let expanded = line.replace("JOB", JOB).replace("HOLD", HOLD);
        let words = shlex::split(&expanded).unwrap().into_iter();
        let mut words = words.map(|word| word.replace("$URL", &self.url)).peekable();
        let mut command = Command::new("env");
        command
            .args(&self.wrapper)
            .arg(env!("CARGO_BIN_EXE_distlock"))
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap())
            .env("DISTLOCK_URL", &self.url)
            .env("DISTLOCK_TIMEOUT", "60s")
            .envs(self.variables.clone());
        while let Some(word) = words.next_if(|word| word.starts_with(char::is_uppercase)) {
            let (name, value) = word.split_once('=').unwrap();
            command.env(name, value);
        }
        Running::spawn(line, command.args(words))
    }

    async fn output(&self, line: &str) -> Ended {
        let _turn = TURNS.acquire().await.unwrap();
        self.spawn(line).end().await
    }

    fn push_run(&self, line: &str, ended: &Ended) {
        let outcome = if line.contains("JOB") || line.contains("HOLD") {
            format!("{}, runs {}", ended.exit(), ended.runs())
        } else {
            ended.exit()
        };
        self.push(line, outcome, &ended.stderr);
    }

    fn push(&self, name: &str, outcome: String, message: &str) {
        self.table.push(Step {
            row: self.name.clone(),
            name: name.to_owned(),
            outcome,
            message: message.split_whitespace().collect::<Vec<_>>().join(" "),
        });
    }
}
