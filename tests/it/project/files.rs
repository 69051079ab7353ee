//! Helpers for reading the repository's files and reporting locations in them.

use std::path::{Path, PathBuf};

pub(crate) struct File {
    pub(crate) path: PathBuf,
    pub(crate) text: String,
}

impl File {
    /// Returns the file's text without its unit tests.
    pub(crate) fn code(&self) -> &str {
        &self.text[..self
            .text
            .find("#[cfg(test)]\nmod tests {")
            .unwrap_or(self.text.len())]
    }

    pub(crate) fn at(&self, line: usize) -> String {
        format!(
            "{}:{line}",
            self.path.strip_prefix(root()).unwrap().display()
        )
    }
}

pub(crate) fn files(folders: &[&str], extension: &str) -> Vec<File> {
    let paths = folders.iter().flat_map(|folder| walk(root().join(folder)));
    let paths = paths.filter(|path| path.extension().is_some_and(|found| found == extension));
    paths
        .map(|path| File {
            text: std::fs::read_to_string(&path).unwrap(),
            path,
        })
        .collect()
}

fn walk(path: PathBuf) -> Vec<PathBuf> {
    if path.is_file() {
        return vec![path];
    }
    std::fs::read_dir(path)
        .unwrap()
        .flat_map(|entry| walk(entry.unwrap().path()))
        .collect()
}

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

pub(crate) fn none_of(what: &str, places: impl IntoIterator<Item = String>) {
    let places: Vec<_> = places.into_iter().collect();
    assert!(places.is_empty(), "{what}:\n  {}", places.join("\n  "));
}
