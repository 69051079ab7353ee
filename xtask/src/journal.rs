//! Records the steps of a run, such as builds and test programs, in a journal file with one line of
//! JSON per step. The file lets the separate xtask commands in `.ci/run` share their results.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;

use serde_json::{Value, json};

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Step {
    pub(crate) name: String,
    pub(crate) seconds: f64,
    /// The commands that reproduce this step's failures. Empty if the step passed.
    pub(crate) repeats: Vec<String>,
    pub(crate) tested: Vec<Tested>,
}

/// The test results for one Cargo target.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Tested {
    /// The target's root file, or the name that [`doc_target`] returns.
    pub(crate) target: String,
    pub(crate) passed: Vec<String>,
    pub(crate) failed: Vec<String>,
    /// The tests of the current suite that were filtered out, which another step has to run.
    pub(crate) left_out: Vec<String>,
}

impl Tested {
    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        self.passed.iter().chain(&self.failed)
    }
}

/// Returns the target name that we use for a library's doc tests.
pub(crate) fn doc_target(library: &str) -> String {
    format!("the doc tests of {library}")
}

/// Returns the steps in a file, or an empty list if the file doesn't exist yet.
pub(crate) fn read(path: &Path) -> Result<Vec<Step>, String> {
    let text = match fs::read_to_string(path) {
        Err(why) if why.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        read => read.map_err(|why| format!("{}: {why}", path.display()))?,
    };
    let steps: Result<_, _> = text.lines().map(decode).collect();
    steps.map_err(|why| format!("{} is no journal: {why}", path.display()))
}

pub(crate) fn append(path: &Path, steps: &[Step]) -> Result<(), String> {
    let failed = |why| format!("{}: {why}", path.display());
    let mut file = File::options()
        .create(true)
        .append(true)
        .open(path)
        .map_err(failed)?;
    for step in steps {
        let line = encode(step).to_string();
        writeln!(file, "{line}").map_err(failed)?;
    }
    Ok(())
}

fn encode(step: &Step) -> Value {
    let tested = step
        .tested
        .iter()
        .map(|it| json!([it.target, it.passed, it.failed, it.left_out]));
    json!([
        step.name,
        step.seconds,
        step.repeats,
        tested.collect::<Value>()
    ])
}

fn decode(line: &str) -> serde_json::Result<Step> {
    let (name, seconds, repeats, tested): (_, _, _, Vec<_>) = serde_json::from_str(line)?;
    let tested = tested
        .into_iter()
        .map(|(target, passed, failed, left_out)| Tested {
            target,
            passed,
            failed,
            left_out,
        });
    Ok(Step {
        name,
        seconds,
        repeats,
        tested: tested.collect(),
    })
}

#[test]
fn a_journal_entry_survives_a_json_round_trip() -> serde_json::Result<()> {
    let step = Step {
        name: "tests".into(),
        seconds: 1.5,
        repeats: vec!["cargo test b".into()],
        tested: vec![Tested {
            target: "main.rs".into(),
            passed: vec!["a".into()],
            failed: vec!["b".into()],
            left_out: vec!["c".into()],
        }],
    };
    assert_eq!(decode(&encode(&step).to_string())?, step);
    Ok(())
}
