//! Maps the repository's files to the book's chapters.
//!
//! A *path* is relative to the repository's root, and a *chapter* is relative to the book's root.

/// The name of each attribute macro, and the path of its documentation page.
pub(super) const ATTRIBUTES: [(&str, &str); 3] = [
    ("distributed_lock", "distlock-macros/src/attribute.md"),
    ("once", "distlock-macros/src/once.md"),
    ("scheduled", "distlock-macros/src/scheduled.md"),
];

/// Returns the path that a link on `page` leads to, or `None` for a URL or an empty target.
pub(super) fn resolve(page: &str, target: &str) -> Option<String> {
    if target.is_empty() || target.contains(':') {
        return None;
    }
    if let Some(wanted) = target.strip_prefix("macro@") {
        let (_, path) = ATTRIBUTES.into_iter().find(|(name, _)| *name == wanted)?;
        return Some(path.to_owned());
    }

    let mut parts: Vec<_> = page.split('/').collect();
    parts.pop();
    for part in target.split('/') {
        match part {
            "." => {}
            ".." => _ = parts.pop()?,
            _ => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

pub(super) fn is_in_manual(path: &str) -> bool {
    path.starts_with("docs/") || attribute_of(path).is_some()
}

/// Returns a file's location in the book. `docs/docs-rs.html` uses the same mapping for the pages
/// in `docs/`.
pub(super) fn chapter(path: &str) -> String {
    if let Some(name) = attribute_of(path) {
        return format!("attributes/{name}.md");
    }

    // Rename READMEs ourselves. mdBook would do it automatically, but wouldn't update the links to
    // them.
    let mut path = path.replace("README.md", "index.md");
    if path.ends_with('/') {
        path += "index.md";
    }

    match path.strip_prefix("docs/") {
        Some(chapter) => chapter.to_owned(),
        None => format!("files/{}.md", path.trim_end_matches(".md")),
    }
}

/// Returns the relative link from `file` up to the root folder, such as `../../` for `a/b/c.md`.
pub(super) fn to_root(file: &str) -> String {
    "../".repeat(file.matches('/').count())
}

fn attribute_of(path: &str) -> Option<&'static str> {
    let (name, _) = ATTRIBUTES.into_iter().find(|(_, page)| *page == path)?;
    Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_targets_are_mapped_to_book_chapters() {
        for (target, expected) in [
            ("./unlock.md", "recipes/unlock.md"),
            ("../README.md", "index.md"),
            ("../stores/", "stores/index.md"),
            ("../pictures/layers.svg", "pictures/layers.svg"),
            ("../../distlock-macros/src/once.md", "attributes/once.md"),
            ("macro@distributed_lock", "attributes/distributed_lock.md"),
            ("../../examples/a.rs", "files/examples/a.rs.md"),
            ("../../examples/README.md", "files/examples/index.md"),
        ] {
            let path = resolve("docs/recipes/leader.md", target);
            assert_eq!(path.as_deref().map(chapter).as_deref(), Some(expected));
        }
    }

    #[test]
    fn links_that_point_outside_the_repository_are_not_resolved() {
        for target in ["", "https://docs.rs/metrics", "../../a.md", "macro@other"] {
            assert_eq!(resolve("docs/guarantees.md", target), None, "{target}");
        }
    }
}
