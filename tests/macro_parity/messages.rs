//! Each program in `tests/ui/fail` has one mistake, and the `.stderr` file beside it has the
//! compiler's message.
//!
//! With `OVERWRITE=true`, the test rewrites those files.

use std::fmt::Write;
use std::{env, fs};

use crate::compiler::{Compiler, RUSTC, check_each, programs, root};

#[test]
fn every_mistake_produces_the_expected_compiler_error() {
    // Without `--verbose`, long type names go to a file with a random name.
    let compiler = Compiler {
        flags: "-A dead_code --verbose --remap-path-prefix=tests/ui/=",
        ..RUSTC
    };
    // The compiler finds distlock's sources only from the repository's root.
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

/// Removes the details that depend on the machine or on distlock's code: its paths, its line
/// numbers, and the margin width that follows from them.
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
            // The suggestions that follow a heading refer to the test program.
            is_own_file |= line != "...";
            writeln!(text, "{line}")
        }
        .unwrap();
    }
    text
}

/// Removes the line and column from a location. For the standard library, also removes the
/// toolchain's folder.
fn foreign_file(place: &str) -> &str {
    let file = place
        .split_once(".rs:")
        .map_or(place, |(stem, _)| &place[..stem.len() + ".rs".len()]);
    file.split_once("/library/").map_or(file, |(_, file)| file)
}
