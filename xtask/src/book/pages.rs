//! Converts the text of a page for the site.

use std::collections::BTreeSet;

use regex_lite::{Captures, Regex};

use super::links::{chapter, is_in_manual, resolve, to_root};
use crate::files::extension;

/// Matches a fenced code block. The regexes that search prose try this pattern first, so that they
/// don't match inside code.
const FENCED: &str = r"(?ms:^(?<indent> *)```(?<tags>[^\n]*)(?<code>.*?^ *```))";

/// Matches a Markdown link or image. The link text may contain brackets, as in `#[once]`.
const LINK: &str =
    r"(?<label>!?\[(?<text>(?:[^\[\]]|\[[^\]]*\])*)\])\((?<target>[^)#\s]*)(?<anchor>[^)\s]*)\)";

/// Matches a reference from the API docs to a page or a folder of the manual.
const PAGE_NAME: &str = r"(?<name>(?<path>docs/(?:[\w/-]+(?:\.md|/))?)(?<anchor>(?:#[\w-]+)?))";

/// A code block whose fence begins with one of these tags contains Rust.
const RUST_TAGS: [&str; 6] = [
    "rust",
    "no_run",
    "ignore",
    "compile_fail",
    "should_panic",
    "test_harness",
];

/// Returns the paths of the files that a page links to.
pub(super) fn linked_files(path: &str, text: &str) -> Vec<String> {
    regex(&format!("{FENCED}|{LINK}"))
        .captures_iter(text)
        .filter_map(|link| resolve(path, link.name("target")?.as_str()))
        .collect()
}

/// Rewrites a page's links so that they point to the book's chapters. A link to a file outside the
/// book becomes plain text.
pub(super) fn markdown(path: &str, text: &str, is_in_book: impl Fn(&str) -> bool) -> String {
    let root = to_root(&chapter(path));
    replace_in_prose(text, LINK, |link| match resolve(path, &link["target"]) {
        Some(file) if is_in_book(&file) => {
            let target = chapter(&file) + &link["anchor"];
            format!("{}({root}{target})", &link["label"])
        }
        Some(_) => link["text"].to_owned(),
        None => link[0].to_owned(),
    })
}

/// Converts an attribute macro's page from rustdoc's Markdown dialect to mdBook's.
pub(super) fn attribute(name: &str, path: &str, text: &str) -> String {
    let text = regex(FENCED).replace_all(text, |block: &Captures<'_>| {
        let tag = block["tags"].split(',').next().unwrap_or_default();
        let is_rust = tag.is_empty() || RUST_TAGS.contains(&tag);
        let language = if is_rust { "rust" } else { tag };
        format!("{}```{language}{}", &block["indent"], &block["code"])
    });

    let text = replace_in_prose(&text, r"\[`macro@(?<name>\w+)`\]", |link| {
        format!("[`#[{0}]`](macro@{0})", &link["name"])
    });
    let text = replace_in_prose(&text, &format!("`{PAGE_NAME}`"), |page| {
        format!("[{}]({}{})", &page[0], to_root(path), &page["name"])
    });

    // Add a title and move each heading one level down, as rustdoc does.
    let text = replace_in_prose(&text, "(?m:^#+ )", |heading| format!("#{}", &heading[0]));
    format!("# `#[{name}]`\n\n{}", markdown(path, &text, |_| true))
}

/// Turns a file outside the manual, such as an example, into a chapter. We don't also create
/// chapters for the files that it links to, because that would pull in the whole repository.
pub(super) fn linked_file(path: &str, text: &str, linked: &BTreeSet<String>) -> String {
    match extension(path) {
        "md" => markdown(path, text, |file| {
            is_in_manual(file) || linked.contains(file)
        }),
        language => format!("# `{path}`\n\n````{language}\n{}\n````\n", text.trim_end()),
    }
}

/// Appends entries to the last list in the sidebar. They can't go at the very end, because mdBook
/// doesn't allow a list after an appendix.
pub(super) fn summary(text: &str, entries: &str) -> String {
    let last_entry = regex(r"(?m)^ *- .*\n").find_iter(text).last();
    let (lists, appendix) = text.split_at(last_entry.map_or(text.len(), |entry| entry.end()));
    [lists, entries, appendix].concat()
}

/// Turns the names of manual pages in rustdoc's HTML into links. `file` is the HTML page's location
/// in the site.
pub(super) fn api(file: &str, html: &str) -> String {
    let link = |page: &Captures<'_>| {
        let target = chapter(&page["path"]).replace(".md", ".html") + &page["anchor"];
        format!(r#"<a href="{}{target}">{}</a>"#, to_root(file), &page[0])
    };

    // Only search the few lines that mention a page, because the regex is slow in a debug build.
    let pattern = regex(&format!("<code>{PAGE_NAME}</code>"));
    let mut linked = String::new();
    for line in html.split_inclusive('\n') {
        if line.contains("<code>docs/") {
            linked += &pattern.replace_all(line, link);
        } else {
            linked += line;
        }
    }
    linked
}

fn replace_in_prose(text: &str, pattern: &str, with: impl Fn(&Captures<'_>) -> String) -> String {
    let replace = |found: &Captures<'_>| match found.name("code") {
        Some(_) => found[0].to_owned(),
        None => with(found),
    };
    regex(&format!("{FENCED}|{pattern}"))
        .replace_all(text, replace)
        .into_owned()
}

#[expect(clippy::expect_used, reason = "the tests use each pattern")]
fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("a valid pattern")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewriting_a_link_preserves_its_text_and_anchor() {
        let text = "[on\n`#[once]`](../../distlock-macros/src/once.md#secrets)";
        assert_eq!(
            markdown("docs/recipes/a.md", text, |_| true),
            "[on\n`#[once]`](../attributes/once.md#secrets)"
        );
    }

    #[test]
    fn code_blocks_external_links_and_same_page_links_are_left_unchanged() {
        let text = "[a](#b) [c](https://docs.rs/d#e)\n```rust\njobs[0](id);\n```\n";
        assert_eq!(markdown("docs/recipes/a.md", text, |_| true), text);
        assert_eq!(linked_files("docs/recipes/a.md", text), [""; 0]);
    }

    #[test]
    fn rustdoc_syntax_is_converted_to_plain_markdown() {
        for (text, expected) in [
            ("# Keys", "## Keys"),
            ("```\n# hidden\n```", "```rust\n# hidden\n```"),
            ("```no_run\na\n```", "```rust\na\n```"),
            ("```text\na\n```", "```text\na\n```"),
            ("[`macro@once`]", "[`#[once]`](../attributes/once.md)"),
            ("[a](macro@once#b)", "[a](../attributes/once.md#b)"),
            ("`docs/a.md#b`", "[`docs/a.md#b`](../a.md#b)"),
        ] {
            assert_eq!(
                attribute("once", "distlock-macros/src/once.md", text),
                format!("# `#[once]`\n\n{expected}")
            );
        }
    }

    #[test]
    fn a_link_to_a_file_outside_the_book_becomes_plain_text() {
        let text = "[a](../docs/a.md) [b](b.rs)";
        assert_eq!(
            linked_file("examples/README.md", text, &BTreeSet::new()),
            "[a](../../a.md) b"
        );
    }

    #[test]
    fn new_sidebar_entries_are_inserted_before_the_appendix() {
        assert_eq!(
            summary("- a\n  - b\n\nd\n", "- c\n"),
            "- a\n  - b\n- c\n\nd\n"
        );
    }

    #[test]
    fn manual_pages_mentioned_in_the_api_docs_become_links() {
        for (name, target) in [
            ("docs/recipes/a-b.md#c", "recipes/a-b.html#c"),
            ("docs/stores/", "stores/index.html"),
            ("docs/", "index.html"),
        ] {
            let html = format!("<code>{name}</code>");
            assert_eq!(
                api("api/distlock/index.html", &html),
                format!(r#"<a href="../../{target}">{html}</a>"#)
            );
        }
    }
}
