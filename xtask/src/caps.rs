//! Compares what the gate has spent with the caps in `.ci/caps`.
//!
//! Each cap has a file of the same name in the folder `GATE_COUNTS`. The compiler's wrapper and the
//! tests append lines to it, each with an amount and the name of the build or test that spent it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::files;
use crate::run::Run;

const CAPS: &str = ".ci/caps";

/// The caps whose counts carry over to a rerun, which reuses the builds.
const BUILD_CAPS: [&str; 2] = ["runtime-builds", "test-programs"];

/// How many builds or tests a failure lists.
const MAX_LISTED: usize = 20;

pub(crate) fn check(run: &Run) {
    run.step("the gate stays within its caps", ".ci/run", || {
        let folder = std::env::var("GATE_COUNTS").map_err(|why| format!("GATE_COUNTS: {why}"))?;
        let caps = files::read(CAPS)?;

        let mut problems = Vec::new();
        for line in caps
            .lines()
            .filter(|it| !it.is_empty() && !it.starts_with('#'))
        {
            let invalid = || format!("{CAPS}: expected `<name> = <number>`, but found `{line}`");
            let (name, cap) = line.split_once(" = ").ok_or_else(invalid)?;
            let cap = cap.replace('_', "").parse().map_err(|_| invalid())?;

            // A missing file is an error, because it means that the counting has stopped working.
            let counts = files::read(&format!("{folder}/{name}"));
            let Err(problem) = counts.and_then(|it| compare(name, cap, &it)) else {
                continue;
            };
            problems.push(problem);

            // Make the next run count from a clean build, or it would still include a removed one.
            if BUILD_CAPS.contains(&name) {
                files::write(&format!("{folder}/stamp"), "")?;
            }
        }

        if problems.is_empty() {
            Ok(())
        } else {
            Err(problems.join("\n\n"))
        }
    });
}

/// Fails if the amounts in `counts` add up to more than `cap`.
fn compare(name: &str, cap: u64, counts: &str) -> Result<(), String> {
    let mut amounts = BTreeMap::<&str, u64>::new();
    for line in counts.lines() {
        let invalid = || format!("`{line}` isn't a count of {name}");
        let (amount, spender) = line.split_once(' ').ok_or_else(invalid)?;
        *amounts.entry(spender).or_default() += amount.parse::<u64>().map_err(|_| invalid())?;
    }

    let total: u64 = amounts.values().sum();
    println!("NOTE {name}: {total} of at most {cap}");
    if total <= cap {
        return Ok(());
    }

    let mut largest = Vec::from_iter(amounts);
    largest.sort_by_key(|(_, amount)| Reverse(*amount));
    largest.truncate(MAX_LISTED);

    let mut lines = vec![format!(
        "The gate has {total} {name}, but {CAPS} allows only {cap}. Move the new work to the long \
         suite, as \"The gate's caps\" in xtask/README.md describes. The largest counts are:"
    )];
    lines.extend(
        largest
            .iter()
            .map(|(spender, amount)| format!("{amount:>12}  {spender}")),
    );
    Err(lines.join("\n"))
}

#[test]
fn going_over_a_cap_fails_and_names_the_most_expensive_test_first() {
    let counts = "4 small\n3 large\n3 large\n";
    assert_eq!(compare("polls", 10, counts), Ok(()));

    let failure = compare("polls", 9, counts).err().unwrap_or_default();
    assert!(
        failure.contains("10 polls") && failure.contains("long suite"),
        "{failure}"
    );
    assert!(
        failure.ends_with("6  large\n           4  small"),
        "{failure}"
    );
}
