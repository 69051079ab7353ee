//! Tests the compiler's error messages. Each program in `tests/ui/fail` has one mistake, and the
//! `.stderr` file next to it contains the expected message.
//!
//! With `OVERWRITE=true`, the test rewrites those files.

use std::fmt::Write;
use std::{env, fs};

use crate::compiler::{Compiler, RUSTC, check_each, programs, root};

#[test]
fn every_mistake_produces_the_expected_compiler_error() {
    // Use `--verbose`, because the compiler otherwise writes long type names to a file with a
    // random name, and mentions that file in its message.
    let compiler = Compiler {
        flags: "-A dead_code --verbose --remap-path-prefix=tests/ui/=",
        ..RUSTC
    };
    // Compile from the repository's root, or the compiler won't find distlock's source files.
    let differences = check_each(&programs(root(), "tests/ui/fail"), |file| {
        let found = normalized(&compiler.program(root(), file).rendered());
        assert!(
            found.lines().any(|line| line.starts_with("error")),
            "{} compiles:\n{found}",
            file.display()
        );
        let snapshot = root().join(file).with_extension("stderr");
        if env::var("OVERWRITE").is_ok_and(|value| value == "true") {
            fs::write(&snapshot, &found).unwrap();
        }
        let expected = fs::read_to_string(&snapshot).unwrap_or_default();
        if found == expected {
            return Vec::new();
        }
        vec![format!(
            "{} should have\n{expected}but has\n{found}",
            file.display()
        )]
    });
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Removes the details that vary between machines or when distlock's source changes. These are
/// paths, line numbers and the width of the line number column.
fn normalized(rendered: &str) -> String {
    let mut text = String::new();
    let mut is_own_file = true;
    for line in rendered.trim_end().lines() {
        let rest = line.trim();
        let (number, code) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
        if let Some((arrow @ ("-->" | ":::"), place)) = rest.split_once(' ') {
            is_own_file = place.starts_with("fail/");
            let place = if is_own_file {
                place
            } else {
                foreign_file(place)
            };
            writeln!(text, "  {arrow} {place}")
        } else if !number.is_empty() || code.starts_with(['|', '=']) {
            writeln!(
                text,
                "{:>2} {}",
                if is_own_file { number } else { "" },
                code.trim_start()
            )
        } else if line.starts_with(' ') {
            writeln!(text, "     {rest}")
        } else {
            // A heading such as `help:` is followed by suggestions for the test program, not for
            // distlock's code.
            is_own_file |= line != "...";
            writeln!(text, "{line}")
        }
        .unwrap();
    }
    text
}

/// Removes the line and column from a location. For the standard library and for dependencies,
/// also removes the folder in which they are installed.
fn foreign_file(place: &str) -> &str {
    let file = place
        .split_once(".rs:")
        .map_or(place, |(stem, _)| &place[..stem.len() + ".rs".len()]);

    if file.contains("/registry/") {
        return file.rsplit_once("/src/").map_or(file, |(_, file)| file);
    }
    file.split_once("/library/").map_or(file, |(_, file)| file)
}
