//! Checks that there are no import cycles between files. A module and its submodules are treated as
//! one unit.

use std::collections::{BTreeMap, BTreeSet};

use super::files::{File, files, none_of};

type Module = Vec<String>;

#[test]
fn no_file_is_part_of_an_import_cycle() {
    for folder in [
        "src",
        "distlock-runtime/src",
        "distlock-macros/src",
        "distlock-cli/src",
        "benches/src",
    ] {
        let files = files(&[folder], "rs");
        let sources = files.iter().map(|file| (module(file), file.code()));
        none_of(
            &format!("modules of {folder} in a cycle"),
            in_cycles(&sources.collect()),
        );
    }
}

#[test]
fn the_import_check_detects_a_cycle_of_three_files() {
    let sources = [
        ("a", "use crate::b::{Type, inner};"),
        ("b::inner", "use super::other::Type;"),
        ("b::other", "use crate::{\n    a,\n};"),
        ("b", "use self::inner::Type;"),
        ("c", "use crate::a::Type;"),
    ];
    let sources =
        sources.map(|(module, code)| (module.split("::").map(str::to_owned).collect(), code));
    assert_eq!(in_cycles(&sources.into()), ["a", "b::inner", "b::other"]);
}

fn module(file: &File) -> Module {
    let path = file.path.with_extension("");
    let parts = path
        .iter()
        .rev()
        .take_while(|part| *part != "src")
        .filter(|part| *part != "mod")
        .map(|part| part.to_str().unwrap().to_owned());
    parts.collect::<Vec<_>>().into_iter().rev().collect()
}

fn in_cycles(sources: &BTreeMap<Module, &str>) -> Vec<String> {
    let imports: BTreeMap<_, _> = sources
        .keys()
        .map(|module| (module, imported(module, sources)))
        .collect();
    let reaches_itself = |module: &&Module| {
        let mut seen = BTreeSet::new();
        let mut next = imports[module].clone();
        while let Some(found) = next.pop() {
            if seen.insert(found) {
                next.extend(&imports[found]);
            }
        }
        seen.contains(module)
    };
    sources
        .keys()
        .filter(reaches_itself)
        .map(|module| module.join("::"))
        .collect()
}

/// Returns the files that a module's `use` declarations refer to.
fn imported<'a>(module: &Module, sources: &'a BTreeMap<Module, &str>) -> Vec<&'a Module> {
    let declarations = sources[module]
        .split(';')
        .filter_map(|statement| Some(statement.rsplit_once("use ")?.1));
    let paths = declarations.flat_map(|tree| {
        let (stem, names) = tree.split_once('{').unwrap_or(("", tree));
        names
            .split([',', '}'])
            .map(move |name| format!("{stem}{}", name.trim()))
    });
    let files = paths.filter_map(|path| {
        let path = absolute(module, &path)?;
        sources
            .keys()
            .filter(|known| path.starts_with(known))
            .max_by_key(|known| known.len())
    });
    files
        .filter(|file| !file.starts_with(module) && !module.starts_with(file))
        .collect()
}

/// Converts an imported `path` to an absolute module path. Returns `None` if it points into another
/// crate.
fn absolute(module: &Module, path: &str) -> Option<Module> {
    let parts: Vec<_> = path.split("::").map(str::to_owned).collect();
    let (base, rest) = match parts.iter().take_while(|part| *part == "super").count() {
        0 if parts[0] == "crate" => (&module[..0], &parts[1..]),
        0 => return None,
        up => (&module[..module.len().checked_sub(up)?], &parts[up..]),
    };
    Some([base, rest].concat())
}
