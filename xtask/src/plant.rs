//! Runs mutation tests. It introduces one bug at a time into a copy of the repository, and checks
//! that a named test then fails.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::command::captured;
use crate::copy;
use crate::needs::{self, STORES};
use crate::run::Run;

/// Each fault is a block of four lines: the file, the original code, the faulty code, and the
/// `cargo test` arguments that select the test.
const FAULTS: &str = include_str!("faults.txt");

type Fault = [&'static str; 4];

/// Injects each fault whose entry in `faults.txt` contains `filter`. Reports a failure if the
/// fault's test doesn't detect it.
pub(crate) fn all(run: &Run, filter: &str) {
    let Some((faults, copy)) = run.step("copy for planted faults", &run.invocation, || {
        prepare(filter)
    }) else {
        return;
    };
    let repeat = |selection: &str| format!("cargo xtask plant '{selection}'");

    // First check that each test passes without a fault, because a test that already fails would
    // appear to detect every fault.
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

/// Returns the name of each fault's test.
pub(crate) fn tests() -> impl Iterator<Item = &'static str> {
    let selections = FAULTS
        .split("\n\n")
        .filter_map(|fault| fault.lines().nth(3));
    selections.filter_map(|selection| selection.rsplit(' ').next())
}

/// Returns the mutations that match `filter`, and a copy of the repository to apply them to.
fn prepare(filter: &str) -> Result<(Vec<Fault>, PathBuf), String> {
    let mut faults = faults()?;
    faults.retain(|lines| lines.iter().any(|line| line.contains(filter)));
    if faults.is_empty() {
        return Err(format!("no fault contains `{filter}`"));
    }

    // Install all servers only if a selected test is built with `--all-features`. The other tests
    // need no server other than Redis.
    let needs_all = faults
        .iter()
        .any(|[.., test]| test.contains("--all-features"));
    needs::install(if needs_all { STORES } else { &["quick"] })?;

    Ok((faults, copy::of_repository("planted")?))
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

/// Runs a test as the gate does, and checks that it has the expected outcome. A build error, an
/// ignored test or a missing test matches neither `ok` nor `FAILED`. The exception is a test of the
/// recursion limit, whose program stops compiling if it exceeds the default limit.
fn expect(copy: &Path, selection: &str, outcome: &str) -> Result<(), String> {
    let (target, test) = selection
        .rsplit_once(' ')
        .ok_or_else(|| format!("`{selection}` names no test program"))?;
    let variables = "CARGO_INCREMENTAL=1 BEHAVIOR_SAMPLE=true";
    let line = format!("{variables} cargo test {target} -- --exact {test}");
    let (_, output) = captured(&mut copy::command_in(copy, &line))?;

    let overflows = test.contains("recursion_limit") && output.contains("error[E0275]");
    if output.contains(&format!("test {test} ... {outcome}")) || overflows && outcome == "FAILED" {
        Ok(())
    } else {
        Err(format!("{output}\nexpected `{outcome}` from {test}"))
    }
}

#[test]
fn each_mutation_matches_exactly_one_place_in_its_file() -> Result<(), Box<dyn std::error::Error>> {
    for [file, text, ..] in faults()? {
        let code = fs::read_to_string(Path::new(crate::command::ROOT).join(file))?;
        assert_eq!(
            code.matches(text).count(),
            1,
            "`{text}` in {file}; update faults.txt"
        );
    }
    Ok(())
}
