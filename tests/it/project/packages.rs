//! The published packages are complete without the repository.

use std::path::Path;
use std::process::Command;

use rstest::rstest;

use super::files::none_of;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

#[rstest]
#[case::facade("distlock", ".")]
#[case::command("distlock-cli", "distlock-cli")]
#[case::duration("distlock-duration", "distlock-duration")]
#[case::macros("distlock-macros", "distlock-macros")]
#[case::runtime("distlock-runtime", "distlock-runtime")]
fn relative_links_resolve_inside_the_package(#[case] package: &str, #[case] folder: &str) {
    let list = cargo(&["package", "--list", "--allow-dirty", "--offline", "--package", package]);
    let folder = Path::new(ROOT).join(folder).canonicalize().unwrap();
    let files: Vec<_> = list.lines().map(|file| folder.join(file)).collect();
    assert!(files.contains(&folder.join("README.md")), "{list}");
    let is_packaged = |target: &Path| target.starts_with(&folder) && files.iter().any(|file| file.starts_with(target));
    let mut dead = Vec::new();
    for page in files.iter().filter(|file| file.extension().is_some_and(|extension| extension == "md")) {
        for link in relative_links(&std::fs::read_to_string(page).unwrap()) {
            if !page.with_file_name(link).canonicalize().is_ok_and(|target| is_packaged(&target)) {
                dead.push(format!("{}: {link}", page.strip_prefix(&folder).unwrap().display()));
            }
        }
    }
    none_of(&format!("links to files that the package `{package}` doesn't contain"), dead);
}

#[test]
fn links_images_and_definitions_are_found() {
    let page = "[a](a.md#part) ![b](../b.svg \"title\") [c](#part) [d](https://example.com)\n\
                ```\ncalls[0](e)\n```\n[f]: f.md\n";
    assert_eq!(relative_links(page), ["a.md", "../b.svg", "f.md"]);
}

/// The paths that a Markdown page links to, outside of its code blocks.
fn relative_links(page: &str) -> Vec<&str> {
    let lines = page.split("```").step_by(2).flat_map(str::lines);
    let targets = lines.flat_map(|line| {
        let definition = line.strip_prefix('[').and_then(|line| line.split_once("]: "));
        line.split("](").skip(1).chain(definition.map(|(_, target)| target))
    });
    let paths = targets.filter_map(|target| target.split([')', '#', ' ']).next());
    paths.filter(|path| !path.is_empty() && !path.contains(':')).collect()
}

/// Runs Cargo in the workspace, and returns its output.
pub(crate) fn cargo(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO")).args(arguments).current_dir(ROOT).output().unwrap();
    assert!(output.status.success(), "cargo {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}
