//! Builds test programs, runs them, and records which tests they have run.
//!
//! `cargo test` would run the programs sequentially, which leaves the CPU idle because the last few
//! tests of each program mostly sleep. To avoid that, we only use Cargo to build the programs, and
//! run them ourselves. nextest would start a process for each test, so tests could no longer share a
//! server, and the quick tier would need more than Rust.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::command::{ROOT, built, captured, command, logged, program, relative};
use crate::journal::{Tested, doc_target};
use crate::run::Run;
use crate::suites::{self, Suite};

/// The two configurations that the suites build. Any other choice of packages or features needs an
/// additional build.
pub(crate) const DEFAULT_FEATURES: &str = "cargo test";
pub(crate) const ALL_FEATURES: &str = "cargo test --workspace --all-features";

/// If more tests than this fail in one program, the summary shows a single command for all of them.
const MAX_REPEATS: usize = 10;

#[derive(Clone)]
pub(crate) struct Program {
    /// The name of the target, as in `--test <name>`.
    pub(crate) name: String,
    /// Whether these are the unit tests of a library or a binary.
    pub(crate) is_unit: bool,
    /// The target's root file, relative to the repository's root.
    pub(crate) source: String,
    /// Cargo's argument for this target, such as `--test it`.
    selection: String,
    tier: String,
    package_folder: PathBuf,
    executable: PathBuf,
    variables: Vec<(String, String)>,
    /// The Cargo command that runs this program.
    repeat: String,
}

/// Builds `targets`, and returns the test programs that compiled, or `None` if none did.
///
/// `cargo_test` is the command line that selects the packages and features. The programs inherit
/// its environment variables. `tier` is used as a prefix for the names of the steps.
pub(crate) fn build(
    run: &Run,
    tier: &str,
    cargo_test: &str,
    targets: &str,
) -> Option<Vec<Program>> {
    // `cargo build` also builds the binaries and examples that later steps run, but only `cargo test`
    // can select the libraries' unit tests.
    let line = if targets.contains("--lib") {
        format!("{cargo_test} --no-run {targets}")
    } else {
        let cargo_build = cargo_test.replace("cargo test", "cargo build");
        format!("{cargo_build} --keep-going {targets}")
    };

    let mut programs = Vec::new();
    run.step(&format!("{tier}: build"), &line, || {
        let mut build = command(&line);
        build.arg("--message-format=json-render-diagnostics");
        let (is_built, messages) = captured(build.stderr(Stdio::inherit()))?;

        let messages = messages.lines().flat_map(serde_json::from_str::<Value>);
        programs.extend(messages.filter_map(|message| Program::of(&message, tier, cargo_test)));
        if is_built {
            Ok(())
        } else {
            Err("the tests that don't compile can't run".to_owned())
        }
    });
    (!programs.is_empty()).then_some(programs)
}

/// Runs a `cargo test` command line. Unlike Cargo, this fails if the command selects no tests.
pub(crate) fn test_selection(run: &Run, name: &str, line: &str) {
    test_selection_in(run, name, line, command(line));
}

/// Like [`test_selection`], for a command that runs in another folder. `repeat` is the command line
/// that reproduces it.
pub(crate) fn test_selection_in(run: &Run, name: &str, repeat: &str, mut cargo_test: Command) {
    run.detailed_step(name, repeat, |step| {
        let (has_passed, output) = logged(&mut cargo_test, name)?;
        let tested = results(name.to_owned(), &output);
        let is_empty = tested.passed.is_empty();
        step.tested.push(tested);

        if !has_passed {
            return Err(without_successes(&output));
        }
        if is_empty {
            return Err("no test has run".to_owned());
        }
        Ok(())
    });
}

/// Compiles and runs the doc tests.
pub(crate) fn test_docs(run: &Run, cargo_test: &str) {
    let line = format!("{cargo_test} --doc --no-fail-fast --color never");
    run.detailed_step("doc tests", &line, |step| {
        let (has_passed, output) = logged(&mut command(&line), "doc tests")?;
        for section in output.split("   Doc-tests ").skip(1) {
            let library = section.lines().next().unwrap_or(section);
            step.tested.push(results(doc_target(library), section));
        }
        if has_passed {
            Ok(())
        } else {
            Err(without_successes(&output))
        }
    });
}

impl Program {
    /// Parses one of Cargo's JSON messages. Returns `None` unless it describes a compiled test
    /// program.
    fn of(message: &Value, tier: &str, cargo_test: &str) -> Option<Program> {
        let text = |pointer| message.pointer(pointer)?.as_str();
        if message.pointer("/profile/test")? != true {
            return None;
        }

        let (name, kind) = (text("/target/name")?, text("/target/kind/0")?);
        let selection = match kind {
            "test" | "bin" | "example" => format!("--{kind} {name}"),
            _ => "--lib".to_owned(),
        };
        let variables = cargo_test.split(' ').map_while(|word| word.split_once('='));

        Some(Program {
            name: name.to_owned(),
            is_unit: !matches!(kind, "test" | "example"),
            source: relative(Path::new(text("/target/src_path")?)),
            tier: tier.to_owned(),
            package_folder: Path::new(text("/manifest_path")?).parent()?.to_owned(),
            executable: text("/executable")?.into(),
            variables: variables
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect(),
            repeat: format!("{cargo_test} {selection}"),
            selection,
        })
    }

    /// Returns whether an earlier step has run this program without leaving out any tests, whether
    /// they passed or failed.
    pub(crate) fn has_run(&self, run: &Run) -> bool {
        let is_whole = |it: &Tested| it.target == self.source && it.left_out.is_empty();
        run.tested().iter().any(is_whole)
    }

    /// Returns this program with another prefix for the names of its steps.
    pub(crate) fn in_tier(&self, tier: &str) -> Program {
        Program {
            tier: tier.to_owned(),
            ..self.clone()
        }
    }

    /// Runs the tests that are in one of `suites` and whose names match `is_wanted`, and records
    /// them as one step.
    pub(crate) fn test(&self, run: &Run, suites: &[Suite], is_wanted: impl Fn(&str) -> bool) {
        let name = format!("{}: {}", self.tier, self.source);
        run.detailed_step(&name, &self.repeat, |step| {
            let (has_passed, output, tested) = self.execute(&name, suites, is_wanted)?;
            if tested.failed.len() <= MAX_REPEATS {
                let repeat = |name| format!("{} -- --include-ignored --exact {name}", self.repeat);
                step.repeats.extend(tested.failed.iter().map(repeat));
            }
            step.tested.push(tested);

            if !has_passed {
                return Err(without_successes(&output));
            }
            for line in output.lines() {
                if line.starts_with("NOTE not run") {
                    println!("{line}");
                }
            }
            Ok(())
        });
    }

    /// Returns each test's name and suite.
    pub(crate) fn tests(&self) -> Result<Vec<(String, Suite)>, String> {
        let ignored = self.list(&["--ignored"])?;
        let with_suite = |name: String| {
            let suite = suites::of(
                &self.selection,
                &self.source,
                &name,
                ignored.contains(&name),
            );
            (name, suite)
        };
        Ok(self.list(&[])?.into_iter().map(with_suite).collect())
    }

    /// Runs the selected tests. Returns whether they all passed, their output and their results.
    fn execute(
        &self,
        step: &str,
        suites: &[Suite],
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<(bool, String, Tested), String> {
        let mut command = self.command();
        command.args(["--color", "never", "--include-ignored", "--exact"]);

        // Select the tests by skipping all others, because the behaviour suite accepts only one
        // filter but any number of `--skip` arguments.
        let (mut wanted, mut left_out) = (Vec::new(), Vec::new());
        for (name, suite) in self.tests()? {
            if suites.contains(&suite) && is_wanted(&name) {
                wanted.push(name);
                continue;
            }

            command.args(["--skip", &name]);
            if suites.contains(&suite) {
                left_out.push(name);
            }
        }
        let (is_success, output) = logged(&mut command, step)?;

        // Check for the summary line, because a test that calls `exit(0)` would end the program
        // without printing it.
        let has_passed =
            is_success && output.contains(&format!(". {} passed; 0 failed", wanted.len()));
        let Tested { passed, failed, .. } = results(String::new(), &output);

        // Record all selected tests as passed instead of relying on the individual result lines,
        // which output from a test's child process may have garbled.
        let passed = if has_passed { wanted } else { passed };
        let tested = Tested {
            target: self.source.clone(),
            passed,
            failed,
            left_out,
        };
        Ok((has_passed, output, tested))
    }

    /// Returns the names of the tests that `flags` select.
    fn list(&self, flags: &[&str]) -> Result<Vec<String>, String> {
        let (is_listed, output) = captured(
            self.command()
                .args(["--list", "--format", "terse"])
                .args(flags),
        )?;
        if !is_listed {
            return Err(format!("the tests can't be listed:\n{output}"));
        }
        let names = output
            .lines()
            .filter_map(|line| line.strip_suffix(": test"));
        Ok(names.map(str::to_owned).collect())
    }

    fn command(&self) -> Command {
        let mut command = program(&self.executable);
        command
            .current_dir(&self.package_folder)
            .env("BEHAVIOR_COMMAND", Path::new(ROOT).join(built("distlock")))
            .envs(self.variables.clone());
        command
    }

    /// Returns this program's source files. They are listed in the compiler's dep-info file, which
    /// has a `<path>:` line for each one.
    pub(crate) fn sources(&self) -> Result<Vec<String>, String> {
        let path = self.executable.with_extension("d");
        let text = fs::read_to_string(&path).map_err(|why| format!("{}: {why}", path.display()))?;
        let files = text.lines().filter_map(|line| line.strip_suffix(':'));

        // The paths are relative to the workspace root, which for some packages is the package's
        // own folder.
        let is_own_workspace = self.package_folder.join("Cargo.lock").exists();
        let workspace = if is_own_workspace {
            self.package_folder.as_path()
        } else {
            Path::new(ROOT)
        };
        Ok(files.map(|file| relative(&workspace.join(file))).collect())
    }
}

/// Parses a test program's output into lists of passed and failed tests.
fn results(target: String, output: &str) -> Tested {
    // Stop before the failure details, because they may quote the output of another test program.
    let lines = output.lines().take_while(|line| *line != "failures:");

    let mut tested = Tested {
        target,
        ..Tested::default()
    };
    for (name, outcome) in lines.filter_map(result) {
        match outcome {
            "ok" => tested.passed.push(name.to_owned()),
            "FAILED" => tested.failed.push(name.to_owned()),
            _ => {}
        }
    }
    tested
}

/// Splits a line such as `test queue::fifo ... ok` into the name and the outcome.
fn result(line: &str) -> Option<(&str, &str)> {
    let (name, outcome) = line.strip_prefix("test ")?.split_once(" ... ")?;
    Some((name.trim_end().trim_end_matches(" - should panic"), outcome))
}

fn without_successes(output: &str) -> String {
    let lines = output
        .lines()
        .filter(|line| !matches!(result(line), Some((_, "ok" | "ignored"))));
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn parsing_test_output_skips_ignored_tests_and_child_process_output() {
    let output = [
        "test padded    ... ok",
        "test panics - should panic ... ok",
        "test skipped ... ignored, needs a Redis",
        "test broken ... FAILED",
        "failures:",
        "test roles::child_entry ... ok",
        "test result: FAILED. 2 passed; 1 failed",
    ];
    let tested = results(String::new(), &output.join("\n"));
    assert_eq!(tested.passed, ["padded", "panics"]);
    assert_eq!(tested.failed, ["broken"]);
}
