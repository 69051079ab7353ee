//! Finds the code in a page of the manual.

/// Returns the contents of the page's code blocks in this language.
pub(crate) fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let fenced = page.split("```").skip(1).step_by(2);
    fenced
        .filter_map(|block| block.strip_prefix(language)?.split_once('\n'))
        .map(|(_, code)| code)
        .collect()
}

/// Splits a page at its `##` headings, and returns the anchor and the text of each section. The
/// first section is named after the page's title.
pub(crate) fn sections(page: &str) -> impl Iterator<Item = (String, &str)> {
    page.trim_start_matches("# ").split("\n## ").map(|section| {
        let heading = section.lines().next().unwrap_or_default();
        let mut anchor = heading.to_lowercase().replace(' ', "-");
        anchor.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
        (anchor, section)
    })
}
