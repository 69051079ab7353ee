//! Keeps the tests that race a clock out of the gate.
//!
//! A test races a clock if it runs in real time, and sets a short time limit or stages a fault with
//! a timer. A slow machine can make such a test fail, or miss its race and pass. This check reads
//! the source code of the gate's test programs, and requires each of those tests to be marked for
//! the long suite.
//!
//! `limits` finds the limits that each function sets itself. A function that uses another function
//! then inherits its limits, so a test can't get one through a fixture or a child process.

mod items;
mod limits;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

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

/// The functions whose short limits can't make a test fail, with the reason. Each
/// is named by its file and its name.
const HARMLESS: &[(&str, &str)] = &[
    (
        "tests/behavior/suite/late/stage.rs connect",
        "another timeout is only another fault, and each case is staged with events",
    ),
    ("tests/behavior/suite/late/stage/steps.rs wrap", "as above"),
    (
        "tests/behavior/suite/store.rs invalid_options_are_rejected_without_a_request",
        REJECTED,
    ),
    (
        "distlock-cli/tests/cli/input.rs an_invalid_environment_variable_is_reported_unless_a_flag_overrides_it",
        "it uses the memory store",
    ),
    (
        "distlock-cli/tests/cli/options.rs the_command_is_not_run_after_a_usage_error",
        REJECTED,
    ),
    (
        "distlock-cli/tests/cli/run.rs each_failure_returns_the_expected_exit_code",
        REJECTED,
    ),
    (
        "distlock-cli/tests/setups/rows/flags.rs FLAGS",
        "its `max_hold` has to expire",
    ),
    (
        "tests/it/calls.rs holding",
        "`limits` checks the ttl that its caller passes",
    ),
    ("tests/it/calls.rs holding_with_outcome", "as above"),
    (
        "tests/it/stores/batches.rs answer",
        "every ttl in its requests is longer than the test",
    ),
    (
        "tests/it/fixture.rs for_a_timeout",
        "its only call can never succeed",
    ),
    (
        "tests/it/stores/redis/store.rs hasty",
        "its request is never answered",
    ),
    (
        "tests/it/stores/redis/rollbacks.rs a_call_changes_its_token_after_a_later_slot_fails",
        "the call retries after every timeout",
    ),
    (
        "tests/it/stores/redis/rollbacks.rs a_call_changes_its_token_after_too_few_replicas_confirm",
        "the call retries after every timeout",
    ),
    (
        "tests/it/stores/postgres/late.rs a_batch_does_not_confirm_the_mark_of_another_call",
        "the lease has to expire, and the test checks that its race took place",
    ),
    (
        "tests/it/stores/coordination/shutdown.rs waits_for_the_sweep",
        "it asserts only a lower bound, in ten rounds",
    ),
];

const REJECTED: &str = "the short limit is invalid input";

const ADVICE: &str = "\
A slow machine could fail these tests. Rewrite each one so that it waits for events, for example with
`Trip::Hold` or `cx.expire`, or give it virtual time with `start_paused = true`. If it needs the real
clock, move it to the long suite: add `#[ignore = \"races a clock\"]`, or `Clock` in a `tests![..]` list.";

pub(crate) fn check(run: &Run) {
    run.step(
        "no test in the gate races a clock",
        "cargo xtask deadlines",
        || {
            let mut unused: Vec<_> = HARMLESS.iter().map(|(name, _)| *name).collect();
            let mut problems = Vec::new();
            for folder in PROGRAMS {
                let items = read(folder)?;
                unused.retain(|name| !has_limit(name, &items));
                problems.extend(unmarked_tests(&items));
            }

            if !problems.is_empty() {
                return Err(format!("{}\n\n{ADVICE}", problems.join("\n")));
            }
            match unused.first() {
                Some(name) => Err(format!(
                    "`{name}` sets no short limit, so remove it from {}",
                    file!()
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
    let causes = causes(items);
    let racing = causes
        .iter()
        .filter_map(|(&index, cause)| Some((items.all.get(index)?, cause)));
    racing
        .filter(|(item, _)| is_in_gate(item, items) && !has_virtual_time(item))
        .map(|(test, cause)| format!("{}: {cause}", full_name(test)))
        .collect()
}

/// Returns the index of each item that sets or inherits a short limit, and where the limit is from.
fn causes(items: &Items) -> BTreeMap<usize, String> {
    // The harness only applies the limits and faults that a test asks for.
    let is_harmless = |item: &Item| {
        item.file.starts_with(HARNESS) || HARMLESS.iter().any(|(name, _)| *name == full_name(item))
    };
    let suspects = || {
        items
            .all
            .iter()
            .enumerate()
            .filter(|(_, item)| !is_harmless(item))
    };

    let mut causes: BTreeMap<_, _> = suspects()
        .filter_map(|(index, item)| Some((index, format!("`{}`", limits::first(item, items)?))))
        .collect();

    let used_by = |item: &Item| -> Vec<usize> {
        let positions = 0..item.tokens.len();
        positions
            .flat_map(|position| items.named_at(item, position))
            .collect()
    };
    let uses: Vec<_> = suspects()
        .map(|(index, item)| (index, used_by(item)))
        .collect();

    loop {
        let known = causes.len();
        for (index, used) in &uses {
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

fn has_limit(name: &str, items: &Items) -> bool {
    let mut named = items.all.iter().filter(|item| full_name(item) == name);
    named.any(|item| limits::first(item, items).is_some())
}

fn full_name(item: &Item) -> String {
    format!("{} {}", item.file, item.name)
}

#[cfg(test)]
mod tests;
