//! Mutation testing: plants one fault at a time in a copy of the repository, and requires a named
//! test to fail.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use crate::command::{BUILD_DIR, ROOT, TARGET, captured, command, succeed};
use crate::needs::{self, STORES};
use crate::run::Run;

/// Blocks of four lines: a file, its text, the faulty text, and the arguments of `cargo test` that
/// select the test.
const FAULTS: &str = include_str!("faults.txt");

type Fault = [&'static str; 4];

/// Plants each fault whose block contains `filter`. A fault that isn't found is a failed step.
pub(crate) fn all(run: &Run, filter: &str) {
    let Some((faults, copy)) = run.step("copy for planted faults", &run.invocation, || {
        prepare(filter)
    }) else {
        return;
    };
    let repeat = |selection: &str| format!("cargo xtask plant '{selection}'");

    // A test that fails anyway would find each fault.
    let mut passes = BTreeMap::new();
    for [.., test] in &faults {
        passes.entry(test).or_insert_with(|| {
            let name = format!("without a fault: {test}");
            run.step(&name, &repeat(test), || expect(&copy, test, "ok"))
                .is_some()
        });
    }

    for fault @ [file, _, faulty, test] in &faults {
        if passes.get(test) == Some(&true) {
            let name = format!("planted in {file}: {}", faulty.trim());
            run.step(&name, &repeat(test), || plant(&copy, fault));
        }
    }
}

/// Returns the faults that contain `filter`, and a copy of the repository to plant them in.
fn prepare(filter: &str) -> Result<(Vec<Fault>, PathBuf), String> {
    let mut faults = faults()?;
    faults.retain(|lines| lines.iter().any(|line| line.contains(filter)));
    if faults.is_empty() {
        return Err(format!("no fault contains `{filter}`"));
    }

    // The other faults are found by tests that need at most a Redis.
    let needs_all = faults
        .iter()
        .any(|[.., test]| test.contains("--all-features"));
    needs::install(if needs_all { STORES } else { &["quick"] })?;

    let copy = Path::new(TARGET).join("planted");
    mirror(Path::new(ROOT), &copy).map_err(|why| format!("can't copy the repository: {why}"))?;

    // The harness finds the servers from conda-forge below the copy's own folder.
    let tools = copy.join("target/tools");
    if tools.symlink_metadata().is_err() {
        fs::create_dir_all(copy.join("target"))
            .map_err(|why| format!("{}: {why}", copy.display()))?;
        succeed(
            Command::new("ln")
                .arg("-s")
                .arg(Path::new(TARGET).join("tools"))
                .arg(tools),
        )?;
    }
    Ok((faults, copy))
}

fn plant(copy: &Path, [file, correct, faulty, test]: &Fault) -> Result<(), String> {
    let path = copy.join(file);
    let write = |code: &str| fs::write(&path, code).map_err(|why| format!("{file}: {why}"));
    let code = fs::read_to_string(&path).map_err(|why| format!("{file}: {why}"))?;

    write(&code.replace(correct, faulty))?;
    let found = expect(copy, test, "FAILED");
    write(&code)?;
    found
}

fn faults() -> Result<Vec<Fault>, String> {
    let read = |block: &'static str| {
        block
            .lines()
            .collect::<Vec<_>>()
            .try_into()
            .map_err(|_| format!("not four lines: {block}"))
    };
    FAULTS.split("\n\n").map(read).collect()
}

/// A build error, an ignored test or one that doesn't exist has neither outcome.
fn expect(copy: &Path, selection: &str, outcome: &str) -> Result<(), String> {
    let (target, test) = selection
        .rsplit_once(' ')
        .ok_or_else(|| format!("`{selection}` names no test program"))?;
    let line = format!(
        "CARGO_INCREMENTAL=1 BEHAVIOR_SAMPLE=false cargo test --features api --target-dir target {target} -- --exact {test}"
    );
    let (_, output) = captured(command(&line).current_dir(copy).env_remove(BUILD_DIR))?;
    if output.contains(&format!("test {test} ... {outcome}")) {
        Ok(())
    } else {
        Err(format!("{output}\nexpected `{outcome}` from {test}"))
    }
}

/// Writes only files that differ, so that the next run builds little.
fn mirror(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_file() {
        let content = fs::read(from)?;
        return if fs::read(to).is_ok_and(|old| old == content) {
            Ok(())
        } else {
            fs::write(to, content)
        };
    }
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        if name != "target" && name != ".git" {
            mirror(&from.join(&name), &to.join(&name))?;
        }
    }
    Ok(())
}

#[test]
fn each_fault_has_one_place() -> Result<(), Box<dyn std::error::Error>> {
    for [file, text, ..] in faults()? {
        let code = fs::read_to_string(format!("{ROOT}/{file}"))?;
        assert_eq!(
            code.matches(text).count(),
            1,
            "`{text}` in {file}; update faults.txt"
        );
    }
    Ok(())
}
