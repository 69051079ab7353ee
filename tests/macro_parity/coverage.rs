//! Tests that with `-C instrument-coverage`, an annotated function has the same coverage as the
//! same function without the attribute.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use crate::compiler::{Compiler, RUSTC, without_attributes};
use crate::tools;

const MAIN: &str = include_str!("cases/coverage_main.rs");
const SHAPES: &str = include_str!("cases/coverage_shapes.rs");

/// A line from the sample function whose body is passed to a macro as `$body:block`. The compiler
/// only instruments such a body if the function has our attribute.
const GIVEN_BRANCH: &str = "return Ok(id + 2);";

/// The coverage that llvm-cov reports for the functions in `SHAPES`.
struct Report {
    /// Each instrumented line, and whether it ran.
    lines: BTreeSet<String>,
    /// The first line of each region that hasn't run.
    uncovered: BTreeSet<String>,
}

/// This test doesn't need llvm-cov, because the compiler lists the coverage regions in its MIR.
#[test]
fn the_attribute_does_not_change_which_lines_are_instrumented_for_coverage() {
    let [plain, annotated] = [&without_attributes(SHAPES), SHAPES].map(lines_with_counters);

    assert!(
        plain
            .iter()
            .any(|line| line.ends_with("return Ok(id + 1);"))
    );
    assert!(annotated.iter().any(|line| line.ends_with(GIVEN_BRANCH)));
    assert_same(&plain, &before_given_body(annotated));
}

#[test]
#[ignore = "needs llvm-cov"]
fn llvm_cov_reports_the_same_coverage_as_for_the_plain_function() {
    let [plain, annotated] = [&without_attributes(SHAPES), SHAPES].map(|it| compile(it, "link"));

    let [expected, actual] = [&plain, &annotated].map(|folder| report(folder.path(), &[]));
    assert!(
        expected
            .uncovered
            .iter()
            .any(|line| line.ends_with("return Ok(id + 1);"))
    );
    assert!(
        actual
            .uncovered
            .iter()
            .any(|line| line.ends_with(GIVEN_BRANCH))
    );
    assert_same(&expected.lines, &before_given_body(actual.lines));
    assert_same(&expected.uncovered, &before_given_body(actual.uncovered));

    let fully_tested = report(annotated.path(), &["large"]);
    assert_same(&BTreeSet::new(), &fully_tested.uncovered);
}

fn assert_same(expected: &BTreeSet<String>, actual: &BTreeSet<String>) {
    let (missing, extra) = (expected - actual, actual - expected);
    assert!(
        expected == actual,
        "missing: {missing:#?}\nextra: {extra:#?}"
    );
}

/// Removes the lines that belong to the last function in `SHAPES`, which contains [`GIVEN_BRANCH`].
fn before_given_body(mut lines: BTreeSet<String>) -> BTreeSet<String> {
    let start = SHAPES
        .lines()
        .position(|line| line.starts_with("with_given_body!"));
    let start = source_line(&(start.unwrap() + 1).to_string());
    lines.retain(|line| *line < start);
    lines
}

/// Compiles the program with `shapes` as the code of `shapes.rs`, and returns the folder that
/// contains the `output` file.
fn compile(shapes: &str, emit: &str) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("main.rs"), MAIN).unwrap();
    fs::write(folder.path().join("shapes.rs"), shapes).unwrap();

    let flags = &format!("-Cinstrument-coverage -Awarnings --emit={emit}=output");
    let diagnostics = Compiler { flags, ..RUSTC }.program(folder.path(), Path::new("main.rs"));
    assert_eq!(diagnostics.rendered(), "");
    folder
}

/// Returns the lines on which a coverage region begins.
fn lines_with_counters(shapes: &str) -> BTreeSet<String> {
    let folder = compile(shapes, "mir");
    let mir = fs::read_to_string(folder.path().join("output")).unwrap();

    // A region is listed as `coverage Code { bcb: bcb0 } => shapes.rs:17:1: 17:50;`.
    let regions = mir.lines().filter(|line| line.contains("coverage Code"));
    let places = regions.filter_map(|region| region.split_once("=> shapes.rs:"));
    places
        .map(|(_, place)| source_line(place.split(':').next().unwrap()))
        .collect()
}

/// Runs the program in `folder`, and reads its profile.
fn report(folder: &Path, arguments: &[&str]) -> Report {
    let run = |command: &mut Command| {
        let output = command.current_dir(folder).output().unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    };
    let llvm = |tool: &str, arguments: &str| {
        run(tools::command(&format!("usr/lib/llvm-22/bin/{tool}")).args(arguments.split(' ')))
    };

    run(Command::new(folder.join("output"))
        .args(arguments)
        .env("LLVM_PROFILE_FILE", "raw"));
    llvm("llvm-profdata", "merge raw --output=profile");
    let export = "export output --instr-profile=profile shapes.rs";
    let lcov = llvm("llvm-cov", &format!("{export} --format=lcov"));
    let json: Value = serde_json::from_str(&llvm("llvm-cov", export)).unwrap();

    // A line is listed as `DA:<number>,<count>`.
    let lines = lcov
        .lines()
        .filter_map(|line| line.strip_prefix("DA:")?.split_once(','));
    let lines =
        lines.map(|(number, count)| format!("{} has run: {}", source_line(number), count != "0"));

    // A region is listed as `[line, column, last line, last column, count, ..]`.
    let functions = json["data"][0]["functions"].as_array().unwrap().iter();
    let uncovered = functions
        .filter(|function| {
            function["filenames"][0]
                .as_str()
                .unwrap()
                .ends_with("shapes.rs")
        })
        .flat_map(|function| function["regions"].as_array().unwrap())
        .filter(|region| region[4] == 0)
        .map(|region| source_line(&region[0].to_string()));

    Report {
        lines: lines.collect(),
        uncovered: uncovered.collect(),
    }
}

/// Returns the given line of `SHAPES`, prefixed with its line number, for use in a failure message.
fn source_line(number: &str) -> String {
    let index = number.parse::<usize>().unwrap() - 1;
    format!("{number:>3}: {}", SHAPES.lines().nth(index).unwrap().trim())
}
