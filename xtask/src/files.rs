//! Reads and writes files by paths relative to the repository's root. Every error includes the
//! file's path.

use std::fs;
use std::path::Path;

use crate::command::ROOT;

pub(crate) fn read(path: &str) -> Result<String, String> {
    fs::read_to_string(Path::new(ROOT).join(path)).map_err(|why| format!("{path}: {why}"))
}

/// Writes a file, and creates its folder if necessary.
pub(crate) fn write(path: &str, content: impl AsRef<[u8]>) -> Result<(), String> {
    let file = Path::new(ROOT).join(path);
    let failed = |why| format!("{path}: {why}");

    if let Some(folder) = file.parent() {
        fs::create_dir_all(folder).map_err(failed)?;
    }
    fs::write(file, content).map_err(failed)
}

pub(crate) fn copy(from: &str, to: &str) -> Result<(), String> {
    let content = fs::read(Path::new(ROOT).join(from)).map_err(|why| format!("{from}: {why}"))?;
    write(to, content)
}

/// Lists the files of a folder and its subfolders.
pub(crate) fn below(folder: &str) -> Result<Vec<String>, String> {
    let failed = |why| format!("{folder}: {why}");

    let mut files = Vec::new();
    for entry in fs::read_dir(Path::new(ROOT).join(folder)).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let path = format!("{folder}/{}", entry.file_name().display());
        if entry.path().is_dir() {
            files.extend(below(&path)?);
        } else {
            files.push(path);
        }
    }
    Ok(files)
}

pub(crate) fn extension(path: &str) -> &str {
    path.rsplit_once('.').map_or("", |(_, extension)| extension)
}
