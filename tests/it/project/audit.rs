//! Checks that the invariants and reading lists in `ARCHITECTURE.md` match the repository.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::LazyLock;

use super::files::{File, files, none_of, root};

// These files are read at run time, so that editing them doesn't rebuild the tests.
static PAGE: LazyLock<String> = LazyLock::new(|| read_file("ARCHITECTURE.md"));
static FAULTS: LazyLock<String> = LazyLock::new(|| read_file("xtask/src/faults.txt"));

#[test]
fn every_documented_invariant_refers_to_code_tests_and_injected_bugs_that_exist() {
    let sources = files(&["distlock-runtime/src", "tests"], "rs");
    let invariants: Vec<_> = section("Invariants").split("\n- ").skip(1).collect();
    assert!(!invariants.is_empty(), "the page lists no invariants");

    let mut problems = Vec::new();
    for invariant in invariants {
        let code = fields(invariant, "Code").into_iter().flat_map(names);
        let missing = code.filter(|name| !path_of(name).exists());
        problems.extend(missing.map(|name| format!("`{name}` doesn't exist")));

        for test in fields(invariant, "Test") {
            let test = names(test).next().unwrap();
            if !sources.iter().any(|file| defines(file, test)) {
                problems.push(format!("there is no test `{test}`"));
            }
            if !has_fault(test) {
                problems.push(format!("faults.txt has no fault for `{test}`"));
            }
        }
    }
    none_of("outdated invariants in ARCHITECTURE.md", problems);
}

#[test]
fn the_line_counts_in_the_audit_section_of_the_architecture_doc_are_up_to_date() {
    let rows = section("What to read for an audit")
        .lines()
        .filter(|line| line.starts_with("| ") && !line.starts_with("| Part |"));
    let rows: Vec<_> = rows.collect();
    assert!(!rows.is_empty(), "the page has no reading lists");

    let mut problems = Vec::new();
    let mut total = 0;
    for row in rows {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        let ["", part, read, skip, stated, ""] = cells[..] else {
            panic!("expected four columns: {row}");
        };

        let actual = if part == "**Total**" {
            std::mem::take(&mut total)
        } else {
            let lines = lines_to_read(read, skip);
            total += lines;
            lines
        };

        let stated: usize = stated.replace(',', "").parse().unwrap();
        if stated.abs_diff(actual) > actual / 10 {
            problems.push(format!("{part}: {actual} lines, not {stated}"));
        }
    }
    none_of("outdated sizes in ARCHITECTURE.md", problems);
}

fn read_file(name: &str) -> String {
    std::fs::read_to_string(root().join(name)).unwrap()
}

fn section(heading: &str) -> &'static str {
    let (_, rest) = PAGE.split_once(&format!("\n## {heading}\n")).unwrap();
    rest.split("\n## ").next().unwrap()
}

/// Finds the items in an invariant's nested list that start with `label`, and returns their text.
/// Panics if there are none.
fn fields<'a>(invariant: &'a str, label: &str) -> Vec<&'a str> {
    let fields: Vec<_> = invariant
        .split("\n  - ")
        .filter_map(|item| item.strip_prefix(label)?.strip_prefix(": "))
        .collect();
    assert!(
        !fields.is_empty(),
        "no `{label}:` in this invariant:\n{invariant}"
    );
    fields
}

/// Returns the parts of `text` that are in backticks.
fn names(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Resolves a path from `ARCHITECTURE.md`. The path is relative to `distlock-runtime/src`, unless
/// it starts with the name of a crate.
fn path_of(name: &str) -> PathBuf {
    if name.starts_with("distlock-") {
        root().join(name)
    } else {
        root().join("distlock-runtime/src").join(name)
    }
}

/// Returns whether `file` defines `test`. Both the function's name and its innermost module must
/// match, ignoring any module named `tests`.
fn defines(file: &File, test: &str) -> bool {
    let mut parts = test.rsplit("::").filter(|part| *part != "tests");
    let (function, module) = (parts.next().unwrap(), parts.next().unwrap());

    let is_in_path = file.path.with_extension("").iter().any(|it| it == module);
    let is_inline = file.text.contains(&format!("mod {module} {{"));
    (is_in_path || is_inline) && file.text.contains(&format!("fn {function}("))
}

/// Returns whether `faults.txt` has an entry that injects a bug and expects `test` to fail.
fn has_fault(test: &str) -> bool {
    let mut faults = FAULTS.split("\n\n");
    faults.any(|fault| fault.split_whitespace().next_back() == Some(test))
}

/// Counts the lines of code in the files listed in `read`, except for those listed in `skip`.
fn lines_to_read(read: &str, skip: &str) -> usize {
    let mut sizes: BTreeMap<_, _> = names(read)
        .flat_map(sources_of)
        .map(|file| (file.path.clone(), lines_of_code(&file)))
        .collect();

    for file in names(skip).flat_map(sources_of) {
        sizes.remove(&file.path);
    }
    sizes.values().sum()
}

/// Returns the source files that `name` refers to. For a folder, these are the files inside it,
/// plus the `.rs` file with the same name as the folder.
fn sources_of(name: &str) -> Vec<File> {
    let path = path_of(name);
    assert!(path.exists(), "ARCHITECTURE.md names the missing `{name}`");

    let module = path.with_extension("rs");
    let mut paths = vec![path.to_str().unwrap()];
    if path.is_dir() && module.exists() {
        paths.push(module.to_str().unwrap());
    }

    let mut sources = files(&paths, "rs");
    sources.extend(files(&paths, "lua"));
    sources
}

fn lines_of_code(file: &File) -> usize {
    let in_repository = file.path.strip_prefix(root()).unwrap().with_extension("");
    if in_repository.iter().any(|part| part == "tests") {
        return 0;
    }

    let is_code =
        |line: &&str| !(line.is_empty() || line.starts_with("//") || line.starts_with("--"));
    file.code().lines().map(str::trim).filter(is_code).count()
}
