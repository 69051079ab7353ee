//! Finds the code in a page of the manual.

/// Returns the contents of the page's code blocks in this language.
pub(crate) fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let fenced = page.split("```").skip(1).step_by(2);
    fenced
        .filter_map(|block| block.strip_prefix(language)?.split_once('\n'))
        .map(|(_, code)| code)
        .collect()
}
