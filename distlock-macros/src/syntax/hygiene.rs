//! Sets the spans of the tokens in a placeholder.
//!
//! The parts of a string literal don't have their own spans. If an operator had the literal's span,
//! it would be treated as the user's code, and `cargo fix` would apply any suggestion for it to the
//! whole literal. For example, `"order:{id as u64}"` would become a key without a placeholder.
//!
//! The compiler and Clippy make few suggestions for generated code. This module therefore marks all
//! the tokens as generated first, and then resolves only the variable names in the user's scope.

use proc_macro2::{Group, Ident, Span, TokenStream, TokenTree};

/// Marks all tokens as generated code, at their original location. Everything but local variables
/// resolves as before.
pub(crate) fn as_generated(tokens: TokenStream) -> TokenStream {
    each(tokens, &mut |mut token| {
        let span = Span::mixed_site().located_at(token.span());
        match token {
            // `gen` is a keyword in our edition, but may be an identifier in the user's.
            TokenTree::Ident(name) if name == "gen" => Ident::new_raw("gen", span).into(),
            _ => {
                token.set_span(span);
                token
            }
        }
    })
}

/// Makes identifiers refer to the parameters in `names`, even if a macro generated the identifier
/// but not the parameter, or vice versa.
///
/// The compiler treats a resolved identifier as the user's code again, so it can suggest a fix
/// there for a move error or a type error. To keep that fix from overwriting the key's string
/// literal, an identifier that is part of a larger expression is given the location `place`.
pub(crate) fn resolved(tokens: TokenStream, names: &[Ident], place: Span) -> TokenStream {
    let alone = tokens.clone().into_iter().nth(1).is_none();
    each(tokens, &mut |token| match token {
        TokenTree::Ident(mut word) => {
            if let Some(name) = names.iter().find(|name| **name == word) {
                let place = if alone { word.span() } else { place };
                word.set_span(place.resolved_at(name.span()));
            }
            word.into()
        }
        // A format string's span determines where its captured names are looked up, so give it the
        // parameter's hygiene too.
        TokenTree::Literal(mut text) => {
            let captured = |name: &&Ident| text.to_string().contains(&format!("{{{name}"));
            if let Some(name) = names.iter().find(captured) {
                text.set_span(text.span().resolved_at(name.span()));
            }
            text.into()
        }
        token => token,
    })
}

/// Makes identifiers and format strings refer to the variables that are in scope at `place`.
pub(crate) fn in_scope_of(tokens: TokenStream, place: Span) -> TokenStream {
    each(tokens, &mut |mut token| {
        if let TokenTree::Ident(_) | TokenTree::Literal(_) = token {
            token.set_span(place);
        }
        token
    })
}

/// Applies `change` to each token, recursively, and to a group after its contents.
fn each(tokens: TokenStream, change: &mut dyn FnMut(TokenTree) -> TokenTree) -> TokenStream {
    let changed = tokens.into_iter().map(|token| {
        let TokenTree::Group(group) = token else {
            return change(token);
        };

        let group = map_group(&group, |inner| each(inner, change));
        change(group.into())
    });
    changed.collect()
}

/// Changes the tokens of a group, and keeps its span.
pub(crate) fn map_group(group: &Group, change: impl FnOnce(TokenStream) -> TokenStream) -> Group {
    let mut new = Group::new(group.delimiter(), change(group.stream()));
    new.set_span(group.span());
    new
}
