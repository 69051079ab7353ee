//! The key templates of the attribute.

#![no_main]

#[allow(dead_code)]
#[rustfmt::skip]
#[path = "../../../distlock-macros/src/syntax/hygiene.rs"]
pub(crate) mod hygiene;
#[allow(dead_code)]
#[rustfmt::skip]
#[path = "../../../distlock-macros/src/parse/template.rs"]
mod template;

/// The path by which `template` imports `hygiene`.
mod syntax {
    pub(crate) use crate::hygiene;
}

use proc_macro2::Span;

use self::template::{Piece, parse, placeholders};

/// syn recurses for each level of an expression, as the compiler does. A longer input could
/// overflow the stack.
const MAX_BYTES: usize = 256;

libfuzzer_sys::fuzz_target!(|text: &str| {
    if text.len() <= MAX_BYTES {
        distlock_fuzz::with_memory_limit(text, check);
    }
});

fn check(text: &str) {
    let (pieces, problems) = parse(text, Span::call_site());
    for placeholder in placeholders(&pieces) {
        assert!(
            !placeholder.value().is_empty(),
            "`{}` has no value",
            placeholder.shown
        );
        placeholder.variables();
    }
    if problems.is_empty() {
        assert_eq!(pieces.iter().map(write).collect::<String>(), text);
    }

    let (pieces, problems) = parse(&escape(text), Span::call_site());
    assert_eq!(problems, [""; 0]);
    assert!(
        text.is_empty() || matches!(&pieces[..], [Piece::Literal(literal)] if literal == text),
        "escaping fails"
    );
}

fn write(piece: &Piece) -> String {
    match piece {
        Piece::Literal(text) => escape(text),
        Piece::Placeholder(placeholder) => placeholder.shown.clone(),
    }
}

fn escape(text: &str) -> String {
    text.replace('<', "<<")
        .replace('>', ">>")
        .replace('{', "{{")
        .replace('}', "}}")
}
