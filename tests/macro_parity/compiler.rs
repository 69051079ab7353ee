//! Runs rustc or Clippy on single files, and reads their diagnostics.
//!
//! The files are checked against the libraries that `cargo test` has built, so no dependency is
//! compiled again.

use std::collections::BTreeSet;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::{env, fmt, fs, thread};

use serde_json::Value;

/// The crates that the files may use.
const CRATES: &[&str] = &[
    "distlock",
    "async_recursion",
    "async_trait",
    "axum",
    "redis",
    "rstest",
    "serde",
    "tempfile",
    "tokio",
    "tower",
    "tracing",
];

/// The compiler flags for locating `CRATES`. They point to the libraries that this program was
/// built with.
static EXTERNS: LazyLock<Vec<String>> = LazyLock::new(|| {
    harness::libraries::flags("--workspace --all-features --test macro_parity", CRATES)
});

/// A compiler with its flags.
#[derive(Clone, Copy)]
pub(crate) struct Compiler<'a> {
    pub(crate) program: &'a str,
    pub(crate) edition: &'a str,
    pub(crate) flags: &'a str,
}

pub(crate) const RUSTC: Compiler<'_> = Compiler {
    program: "rustc",
    edition: "2024",
    flags: "",
};

/// A diagnostic at one location: its file and line, the lint name or error code, and the tokens
/// that it points at.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Finding {
    pub(crate) file: String,
    pub(crate) line: u64,
    pub(crate) code: String,
    pub(crate) tokens: String,
}

pub(crate) struct Diagnostics(Vec<Value>);

impl Compiler<'_> {
    /// Checks `code` as a library crate.
    pub(crate) fn library(self, code: &str) -> Diagnostics {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("lib.rs"), code).unwrap();
        self.check(folder.path(), Path::new("lib.rs"), "lib")
    }

    /// Checks `file` as a binary crate. The path is relative to `folder`, and appears unchanged in
    /// the diagnostics.
    pub(crate) fn program(self, folder: &Path, file: &Path) -> Diagnostics {
        self.check(folder, file, "bin")
    }

    fn check(self, folder: &Path, file: &Path, crate_type: &str) -> Diagnostics {
        let out = tempfile::tempdir().unwrap();
        // Use the compiler in Cargo's folder, because the libraries were built with that compiler.
        let mut compiler = Command::new(Path::new(env!("CARGO")).with_file_name(self.program));
        compiler
            .current_dir(folder)
            .arg(file)
            .arg("--out-dir")
            .arg(out.path());
        compiler.args([
            "--emit=metadata",
            "--error-format=json",
            "--edition",
            self.edition,
            "--crate-type",
            crate_type,
        ]);
        compiler
            .args(&*EXTERNS)
            .args(self.flags.split_whitespace())
            .env("CLIPPY_CONF_DIR", root());
        let output = compiler
            .output()
            .unwrap_or_else(|why| panic!("{} can't be started: {why}", self.program));
        let text = String::from_utf8(output.stderr).unwrap();
        let messages = json_lines(&text);
        let is_explained = messages
            .iter()
            .any(|message| message["level"] == "error" && message["spans"][0].is_object());
        assert!(
            output.status.success() || is_explained,
            "{} has failed on {}:\n{text}",
            self.program,
            file.display()
        );
        Diagnostics(messages)
    }
}

impl Diagnostics {
    pub(crate) fn findings(&self) -> BTreeSet<Finding> {
        self.0.iter().flat_map(findings_of).collect()
    }

    /// Returns each line that the compiler suggests changing, before and after the change.
    pub(crate) fn edits(&self) -> Vec<(String, String)> {
        self.0.iter().flat_map(edits_of).collect()
    }

    /// Returns the subject of each diagnostic, along with the output that a user sees for it. The
    /// subject is its message without the notes, and the tokens that it points at.
    pub(crate) fn with_subjects(&self) -> impl Iterator<Item = (String, &str)> {
        let with_place = self.0.iter().filter(|it| it["spans"][0].is_object());
        with_place.map(|message| {
            let mut subject = vec![message["message"].as_str().unwrap().to_owned()];
            subject.extend(findings_of(message).into_iter().map(|it| it.tokens));
            (subject.join(" "), message["rendered"].as_str().unwrap())
        })
    }

    /// Returns the output that a user sees, without the final summary.
    pub(crate) fn rendered(&self) -> String {
        self.with_subjects().map(|(_, output)| output).collect()
    }
}

impl fmt::Debug for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first_line = self.tokens.lines().next().unwrap_or_default();
        write!(
            f,
            "\n    {}:{}: {} at `{first_line}`",
            self.file, self.line, self.code
        )
    }
}

/// Returns the paths of the Rust files in `folder/subfolder`, relative to `folder`.
pub(crate) fn programs(folder: &Path, subfolder: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder.join(subfolder)).unwrap();
    let mut files: Vec<_> = entries
        .map(|entry| Path::new(subfolder).join(entry.unwrap().file_name()))
        .collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "rs"));
    files.sort();
    assert!(!files.is_empty(), "there is no program in `{subfolder}`");
    files
}

/// Runs `check` on each file in parallel, and concatenates the results.
pub(crate) fn check_each<T: Send>(
    files: &[PathBuf],
    check: impl Fn(&Path) -> Vec<T> + Sync,
) -> Vec<T> {
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let check_all = |files: &[PathBuf]| {
        files
            .iter()
            .flat_map(|file| check(file))
            .collect::<Vec<_>>()
    };
    thread::scope(|scope| {
        let chunks = files.chunks(files.len().div_ceil(cores));
        let threads: Vec<_> = chunks
            .map(|files| scope.spawn(|| check_all(files)))
            .collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap())
            .collect()
    })
}

fn json_lines(text: &str) -> Vec<Value> {
    text.lines()
        .map(|line| {
            serde_json::from_str(line).unwrap_or_else(|_| panic!("this isn't JSON:\n{text}"))
        })
        .collect()
}

fn findings_of(message: &Value) -> Vec<Finding> {
    let code = message["code"]["code"]
        .as_str()
        .or(message["message"].as_str())
        .unwrap();
    let spans = message["spans"].as_array().unwrap();
    let primary = spans.iter().filter(|span| span["is_primary"] == true);
    let finding = |span: &Value| Finding {
        file: span["file_name"]
            .as_str()
            .unwrap()
            .rsplit('/')
            .next()
            .unwrap()
            .to_owned(),
        line: span["line_start"].as_u64().unwrap(),
        code: code.to_owned(),
        tokens: tokens(span),
    };
    primary.map(finding).collect()
}

fn edits_of(message: &Value) -> impl Iterator<Item = (String, String)> {
    let children = message["children"].as_array().unwrap().iter();
    let spans = children.flat_map(|child| child["spans"].as_array().unwrap());
    spans.filter_map(|span| {
        let text = span["suggested_replacement"].as_str()?;
        let line = span["text"][0]["text"].as_str().unwrap();
        let column = |name: &str| usize::try_from(span[name].as_u64().unwrap()).unwrap() - 1;
        let (start, end) = (column("column_start"), column("column_end"));
        Some((
            line.to_owned(),
            format!("{}{text}{}", &line[..start], &line[end..]),
        ))
    })
}

fn tokens(span: &Value) -> String {
    let lines = span["text"].as_array().unwrap().iter().map(|line| {
        let letters = line["text"].as_str().unwrap().chars();
        let place = |name: &str| usize::try_from(line[name].as_u64().unwrap()).unwrap() - 1;
        let (start, end) = (place("highlight_start"), place("highlight_end"));
        letters.skip(start).take(end - start).collect::<String>()
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns the code with each `#[distributed_lock]` line replaced by an empty line.
pub(crate) fn plain(code: &str) -> String {
    let code = code.replace(
        "use distlock::{LockError, distributed_lock};",
        "use distlock::LockError;",
    );
    let lines = code.lines().map(|line| {
        if line.trim_start().starts_with("#[distributed_lock(") {
            ""
        } else {
            line
        }
    });
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Returns the code with each of our attributes replaced by spaces.
pub(crate) fn without_attributes(code: &str) -> String {
    let is_ours = |line: &str| {
        let beginnings = ["#[distributed_lock(", "#[once(", "#[scheduled("];
        beginnings
            .iter()
            .any(|it| line.trim_start().starts_with(it))
    };
    let lines = code.lines().map(|line| {
        if is_ours(line) {
            " ".repeat(line.len()) + "\n"
        } else {
            format!("{line}\n")
        }
    });
    lines.collect()
}

/// Returns the repository's root folder.
pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}
