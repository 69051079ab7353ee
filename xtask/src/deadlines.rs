//! Keeps the tests that race a clock out of the gate.
//!
//! A test races a clock if it runs in real time, and sets a short time limit or stages a fault with
//! a timer. A slow machine can make such a test fail, or miss its race and pass. This check reads
//! the source code of the gate's test programs, and requires each of those tests to be marked for
//! the long suite.
//!
//! `limits` finds the limits that each function sets itself. A function that uses another function
//! then inherits its limits, so a test can't get one through a fixture or a child process.

mod allowed;
mod durations;
mod items;
mod limits;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use self::allowed::ALLOWED;
use self::items::{Item, Items};
use crate::command::{ROOT, output_of};
use crate::run::Run;
use crate::suites;

/// The folders of the gate's test programs that use a real clock.
const PROGRAMS: &[&str] = &[
    "distlock-cli/tests/cli",
    "distlock-cli/tests/setups",
    "tests/behavior",
    "tests/clients",
    "tests/it",
    "tests/recipes",
    "tests/services/existing_service",
];

/// The macros that register behavior tests.
const LISTS: &[&str] = &["tests", "scenarios"];

const HARNESS: &str = "tests/harness";

const ADVICE: &str = "\
A slow machine could fail these tests, because they depend on a timer or on a limit of less than 30 s.
Do one of the following:
- Wait for events instead, for example with `Trip::Hold` or `cx.expire`, or use `GATE_TTL`.
- If the test uses no server or child process, give it virtual time with `start_paused = true`.
- Move it to the long suite. In tests/behavior, add `Clock` to its entry in `tests![..]`. Elsewhere,
  add `#[ignore = \"races a clock\"]`.
- If the limit can't make the test fail, say why in xtask/src/deadlines/allowed.rs.";

/// The harness types that start a server or a child process, neither of which has virtual time.
const PROCESSES: &[&str] = &[
    "Server", "Postgres", "Database", "Mysql", "Cluster", "Child", "Command",
];

pub(crate) fn check(run: &Run) {
    run.step(
        "no test in the gate races a clock",
        "cargo xtask deadlines",
        || {
            let mut unused: Vec<_> = ALLOWED.iter().map(|(name, _)| *name).collect();
            let mut problems = Vec::new();
            for folder in PROGRAMS {
                let items = read(folder)?;
                unused.retain(|name| !items.all.iter().any(|item| full_name(item) == *name));
                problems.extend(unmarked_tests(&items));
            }

            if !problems.is_empty() {
                return Err(format!("{}\n\n{ADVICE}", problems.join("\n")));
            }
            match unused.first() {
                Some(name) => Err(format!(
                    "`{name}` doesn't exist, so remove it from `ALLOWED`"
                )),
                None => Ok(()),
            }
        },
    );
}

fn read(folder: &str) -> Result<Items, String> {
    let files = output_of(&format!(
        "git ls-files --cached --others --exclude-standard {folder}/*.rs {HARNESS}/*.rs"
    ))?;

    let mut items = Items::default();
    for file in files
        .lines()
        .filter(|file| !suites::is_of_long_program(file))
    {
        // Git still lists a deleted file until the deletion is staged.
        let path = Path::new(ROOT).join(file);
        if path.exists() {
            let code = fs::read_to_string(path).map_err(|why| format!("{file}: {why}"))?;
            items.add_file(file, &code)?;
        }
    }
    Ok(items)
}

/// Returns a message for each test in the gate that races a clock.
fn unmarked_tests(items: &Items) -> Vec<String> {
    // The harness only applies the limits and faults that a test asks for.
    let is_allowed = |item: &Item| {
        item.file.starts_with(HARNESS) || ALLOWED.iter().any(|(name, _)| *name == full_name(item))
    };
    let suspects: Vec<_> = uses(items)
        .filter(|(_, item, _)| !is_allowed(item))
        .collect();

    let limited = inherit(&suspects, items, |item| limits::first(item, items));
    let real = inherit(&suspects, items, |item| {
        let starts = |pair: &&[String]| matches!(pair, [name, next] if PROCESSES.contains(&&**name) && next == ":");
        item.tokens.windows(2).find(starts).map(<[String]>::concat)
    });

    let is_real_time = |index, test| real.contains_key(index) || !has_virtual_time(test);
    suspects
        .iter()
        .filter(|(index, test, _)| is_in_gate(test, items) && is_real_time(index, test))
        .filter_map(|(index, test, _)| {
            Some(format!("{}: {}", full_name(test), limited.get(index)?))
        })
        .collect()
}

/// An item's index, the item, and the indexes of the items that it uses.
type Uses<'a> = (usize, &'a Item, Vec<usize>);

fn uses(items: &Items) -> impl Iterator<Item = Uses<'_>> {
    items.all.iter().enumerate().map(|(index, item)| {
        let used = (0..item.tokens.len()).flat_map(|position| items.named_at(item, position));
        (index, item, used.collect())
    })
}

/// Returns the index of each suspect in which `find` finds something, or which uses such a suspect.
/// The value says what was found, and where.
fn inherit(
    suspects: &[Uses<'_>],
    items: &Items,
    find: impl Fn(&Item) -> Option<String>,
) -> BTreeMap<usize, String> {
    let own = |(index, item, _): &Uses<'_>| Some((*index, format!("`{}`", find(item)?)));
    let mut causes: BTreeMap<_, _> = suspects.iter().filter_map(own).collect();

    loop {
        let known = causes.len();
        for (index, _, used) in suspects {
            let inherited = used.iter().find_map(|used| {
                Some(format!(
                    "{} in `{}`",
                    causes.get(used)?,
                    items.all.get(*used)?.name
                ))
            });
            if let Some(cause) = inherited {
                causes.entry(*index).or_insert(cause);
            }
        }
        if causes.len() == known {
            return causes;
        }
    }
}

/// Returns whether `item` is a test that isn't marked for the long suite.
fn is_in_gate(item: &Item, items: &Items) -> bool {
    let has = |prefix| item.attributes.iter().any(|it| it.starts_with(prefix));
    if has("test") || has("tokio::test") || has("rstest") {
        return !has("ignore");
    }

    // A behavior test is listed as `name` or `name(Capability, ..)`.
    let mut lists = items
        .all
        .iter()
        .filter(|list| list.file == item.file && LISTS.contains(&&*list.name));
    !LISTS.contains(&&*item.name)
        && lists.any(|list| {
            let mut entry = list.tokens.iter().skip_while(|token| **token != item.name);
            let is_listed = entry.next().is_some();
            let has_needs = entry.next().is_some_and(|token| token == "(");
            let mut needs = entry.take_while(|token| has_needs && *token != ")");
            is_listed && !needs.any(|need| need == "Clock")
        })
}

fn has_virtual_time(test: &Item) -> bool {
    test.attributes
        .iter()
        .any(|it| it.contains("start_paused=true"))
}

fn full_name(item: &Item) -> String {
    format!("{} {}", item.file, item.name)
}

#[cfg(test)]
mod tests;
