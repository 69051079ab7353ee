//! Builds the manual and the API reference into one site.
//!
//! The pages are written to be rendered by a Git host or by rustdoc, so we convert a copy of them
//! for mdBook. All links within the site are relative, so the site works under any URL and from a
//! local folder.

mod pages;
mod links;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs;
use std::path::Path;

use crate::command::{BUILD_DIR, ROOT, TARGET, captured, command, quietly, runs, succeed};
use crate::files::{self, read, write};
use crate::needs::{self, MDBOOK, tool};
use crate::run::Run;

/// mdBook's input and output folders. Both paths also appear in `xtask/book/book.toml`.
const STAGE: &str = "target/book-source";
const SITE: &str = "target/book";

/// The build folder for rustdoc. We don't use `target/doc`, because it may contain other crates.
const API_TARGET: &str = "target/book-api";

/// A chapter that redirects to rustdoc's front page. We need it because mdBook's sidebar can only
/// list chapters.
const API_CHAPTER: &str = r#"# API reference

<meta http-equiv="refresh" content="0; url=distlock/index.html">

[The crate `distlock`](distlock/index.html)
"#;

/// Builds the site, and checks its links and anchors.
pub(crate) fn build(run: &Run) {
    let Some(mdbook) = provide_mdbook(run) else {
        return;
    };

    // If the link checker is missing and can't be installed, skip the link check, so that anyone
    // can still build and read the book. The lint checks always install the checker.
    let checks_links = runs("micromamba", "--version") || !needs::is_missing("links");
    if checks_links && !needs::provide(run, &["links"]) {
        return;
    }

    run.step("book", "cargo xtask book", || {
        stage()?;
        succeed(command(&mdbook).args(["build", "xtask/book"]))?;
        add_api_reference()?;

        if checks_links {
            check_links()?;
        } else {
            println!("The links weren't checked; to get the link checker, install micromamba");
        }

        println!("The book is in {SITE}/index.html");
        Ok(())
    });
}

/// Returns the command for running mdBook. Uses the `mdbook` on the `PATH` if it has the right
/// version, and otherwise installs mdBook from conda-forge.
fn provide_mdbook(run: &Run) -> Option<String> {
    let wanted = format!("mdbook v{MDBOOK}.");
    let version = captured(&mut command("mdbook --version"));
    if version.is_ok_and(|(_, version)| version.starts_with(&wanted)) {
        return Some("mdbook".to_owned());
    }

    if needs::is_missing("book") {
        println!(
            "mdBook {MDBOOK} isn't on the path; `cargo install mdbook@^{MDBOOK}` puts it there"
        );
    }
    needs::provide(run, &["book"]).then(|| tool("mdbook"))
}

/// Writes mdBook's input: the `docs/` folder, the pages for the attribute macros, and any other
/// files that `docs/` links to.
fn stage() -> Result<(), String> {
    let _ = fs::remove_dir_all(Path::new(ROOT).join(STAGE));
    let staged = |path: &str| format!("{STAGE}/{}", links::chapter(path));

    let mut linked = BTreeSet::new();
    for path in files::below("docs")? {
        if files::extension(&path) == "md" {
            let text = read(&path)?;
            linked.extend(pages::linked_files(&path, &text));
            write(&staged(&path), pages::markdown(&path, &text, |_| true))?;
        } else if path != "docs/docs-rs.html" {
            files::copy(&path, &staged(&path))?;
        }
    }

    for (name, path) in links::ATTRIBUTES {
        write(&staged(path), pages::attribute(name, path, &read(path)?))?;
    }

    let mut entries = "- [API reference](api/index.md)\n- [Linked files]()\n".to_owned();
    write(&format!("{STAGE}/api/index.md"), API_CHAPTER)?;

    for path in linked.iter().filter(|path| !links::is_in_manual(path)) {
        let text = read(path).map_err(|why| format!("the manual links to {why}"))?;
        write(&staged(path), pages::linked_file(path, &text, &linked))?;
        let _ = writeln!(entries, "  - [{path}]({})", links::chapter(path));
    }

    let summary = staged("docs/SUMMARY.md");
    write(&summary, pages::summary(&read(&summary)?, &entries))
}

fn add_api_reference() -> Result<(), String> {
    let builds = std::env::var_os(BUILD_DIR).unwrap_or_else(|| TARGET.into());
    let line = format!("cargo doc -p distlock --all-features --no-deps --target-dir {API_TARGET}");
    succeed(command(&line).env(BUILD_DIR, builds))?;

    let output = format!("{API_TARGET}/doc");
    read(&format!("{output}/distlock/index.html"))
        .map_err(|why| format!("the API reference has no front page: {why}"))?;

    for path in files::below(&output)? {
        let page = path.replacen(&output, "api", 1);
        let copy = format!("{SITE}/{page}");
        if files::extension(&path) == "html" {
            write(&copy, pages::api(&page, &read(&path)?))?;
        } else {
            files::copy(&path, &copy)?;
        }
    }
    Ok(())
}

/// Checks the site's links. This also catches a page that is linked to but missing from
/// `SUMMARY.md`.
fn check_links() -> Result<(), String> {
    // Exclude links to rustdoc's pages, because some of their anchors are only handled by rustdoc's
    // JavaScript.
    quietly(&mut command(&format!(
        "{} --offline --include-fragments --no-progress --exclude /{SITE}/api/ {SITE}/**/*.html",
        tool("lychee")
    )))
}
