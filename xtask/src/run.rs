//! Runs and times a sequence of steps, such as builds and tests. It continues after a failure, and
//! finally prints the commands that reproduce the failed steps.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Instant;

use crate::command::{BUILD_DIR, build_variables, command, quietly, succeed};
use crate::journal::{self, Step, Tested};

/// The environment variable that holds the path of the journal. The journal is a file that lets
/// several xtask commands report their steps as one run.
pub(crate) const JOURNAL: &str = "XTASK_JOURNAL";

#[derive(Default)]
pub(crate) struct Run {
    /// The command line of this process. It is used to reproduce a step that has no command of its
    /// own.
    pub(crate) invocation: String,
    journal: Option<PathBuf>,
    /// The steps recorded by earlier xtask commands in the same run.
    earlier: Vec<Step>,
    steps: Mutex<Vec<Step>>,
}

impl Run {
    pub(crate) fn new(arguments: &[&str]) -> Result<Run, String> {
        let journal = std::env::var_os(JOURNAL).map(PathBuf::from);
        let earlier = match &journal {
            Some(path) => journal::read(path)?,
            None => Vec::new(),
        };
        Ok(Run {
            invocation: format!("cargo xtask {}", arguments.join(" ")),
            journal,
            earlier,
            steps: Mutex::default(),
        })
    }

    /// Runs a command line with its output going to this terminal, and returns whether it
    /// succeeded.
    pub(crate) fn command(&self, name: &str, line: &str) -> bool {
        self.step(name, line, || succeed(&mut command(line)))
            .is_some()
    }

    /// Runs a command line, and shows its output only if it fails.
    pub(crate) fn quiet_command(&self, name: &str, line: &str) {
        self.step(name, line, || quietly(&mut command(line)));
    }

    /// Runs `work`, and returns `None` if it fails. `repeat` is the command that reproduces the
    /// step.
    pub(crate) fn step<T>(
        &self,
        name: &str,
        repeat: &str,
        work: impl FnOnce() -> Result<T, String>,
    ) -> Option<T> {
        self.detailed_step(name, repeat, |_| work())
    }

    /// Like [`Run::step`], but `work` can also record which tests it ran, and can provide more
    /// specific commands than `repeat` for reproducing a failure.
    pub(crate) fn detailed_step<T>(
        &self,
        name: &str,
        repeat: &str,
        work: impl FnOnce(&mut Step) -> Result<T, String>,
    ) -> Option<T> {
        println!("==> {name}");
        let mut step = Step {
            name: name.to_owned(),
            ..Step::default()
        };
        let begin = Instant::now();
        let outcome = work(&mut step);
        step.seconds = begin.elapsed().as_secs_f64();

        if let Err(why) = &outcome {
            println!("{why}");
            if step.repeats.is_empty() {
                step.repeats.push(repeat.to_owned());
            }
        }

        println!("<== {name}: {} after {:.0} s", verdict(&step), step.seconds);
        lock(&self.steps).push(step);
        outcome.ok()
    }

    pub(crate) fn has_journal(&self) -> bool {
        self.journal.is_some()
    }

    /// Returns the tests that have run so far, including those in earlier commands.
    pub(crate) fn tested(&self) -> Vec<Tested> {
        self.all_steps()
            .into_iter()
            .flat_map(|step| step.tested)
            .collect()
    }

    /// Finishes this command, and returns whether its own steps have passed. If several commands
    /// share a journal, only the last one prints the summary.
    pub(crate) fn finish(&self) -> Result<bool, String> {
        let Some(path) = &self.journal else {
            return Ok(self.summarize());
        };
        let steps = lock(&self.steps);
        journal::append(path, &steps)?;
        Ok(steps.iter().all(|step| step.repeats.is_empty()))
    }

    /// Prints all steps of the run, and returns whether they have passed.
    pub(crate) fn summarize(&self) -> bool {
        let steps = self.all_steps();
        if !steps.is_empty() {
            println!("\n{}", summary(&steps).join("\n"));
        }
        steps.iter().all(|step| step.repeats.is_empty())
    }

    fn all_steps(&self) -> Vec<Step> {
        [&self.earlier[..], &lock(&self.steps)].concat()
    }
}

/// Processes two items at a time, one from each end of the list. If the list is sorted by CPU load,
/// a heavy item runs alongside a light one. We don't run more than two, because our test machines
/// only have two cores.
pub(crate) fn two_at_a_time<T: Sync>(items: &[T], work: impl Fn(&T) + Sync) {
    let queue = Mutex::new(items.iter().collect::<VecDeque<_>>());
    let from_front = std::iter::from_fn(|| lock(&queue).pop_front());
    let from_back = std::iter::from_fn(|| lock(&queue).pop_back());
    thread::scope(|scope| {
        scope.spawn(|| from_front.for_each(&work));
        from_back.for_each(&work);
    });
}

fn summary(steps: &[Step]) -> Vec<String> {
    let mut lines = vec!["        seconds  tests  step".to_owned()];
    for step in steps {
        let tests = match step.tested.iter().flat_map(Tested::names).count() {
            0 => String::new(),
            count => count.to_string(),
        };
        lines.push(format!(
            "{} {:8.0} {tests:>6}  {}",
            verdict(step),
            step.seconds,
            step.name
        ));
    }

    let tested = steps.iter().flat_map(|step| &step.tested);
    let passed: usize = tested.clone().map(|it| it.passed.len()).sum();
    let failed: usize = tested.map(|it| it.failed.len()).sum();
    if passed + failed > 0 {
        lines.push(format!("\ntests: {passed} passed, {failed} failed"));
    }

    if steps.iter().any(|step| !step.repeats.is_empty()) {
        let variables = build_variables().map(|(name, value)| format!("{name}={value}"));
        lines.push(
            "\nFAILED. These commands repeat the failures, in the repository's root:".to_owned(),
        );
        lines.push(format!("  export {}", variables.join(" ")));
        for name in [BUILD_DIR, "CARGO_INCREMENTAL"] {
            if let Ok(value) = std::env::var(name) {
                lines.push(format!(
                    "  export {name}='{value}'   # reuses this run's build; unset it afterwards"
                ));
            }
        }
    }
    for repeat in steps.iter().flat_map(|step| &step.repeats) {
        let line = format!("  {repeat}");
        if !lines.contains(&line) {
            lines.push(line);
        }
    }
    lines
}

fn verdict(step: &Step) -> &'static str {
    if step.repeats.is_empty() {
        "passed"
    } else {
        "FAILED"
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[test]
fn a_run_continues_after_a_failure_and_lists_the_failed_commands() {
    let run = Run::default();
    assert!(!run.command("first", "false one"));
    assert!(run.command("second", "true"));
    assert!(!run.command("third", "no-such-program"));

    assert_eq!(run.finish(), Ok(false));
    let summary = summary(&run.all_steps()).join("\n");
    assert!(
        summary.ends_with("\n  false one\n  no-such-program"),
        "{summary}"
    );
}
