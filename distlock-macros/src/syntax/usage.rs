//! Finds the fields of a variable that a body or a key uses. The scan works on tokens, and ignores shadowing.

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::syntax::mentions::{flat, is};

/// Returns the fields of `variable` that `tokens` use, such as `items` in `order.items.iter()`.
pub(crate) fn fields(variable: &str, tokens: TokenStream) -> Vec<String> {
    let tokens = flat(tokens);
    let mut uses = Vec::new();
    for at in 0..tokens.len() {
        match tokens.split_at(at) {
            (_, [TokenTree::Group(group), ..]) => uses.extend(fields(variable, group.stream())),
            // Skip a member of the same name, a declaration, and the start of a path.
            ([.., other, dot], _) if is(dot, '.') && !is(other, '.') => {}
            (_, [_, sign, ..]) if is(sign, '=') || is(sign, ':') => {}
            (_, [TokenTree::Ident(name), after @ ..]) if name == variable => {
                uses.extend(field(after));
            }
            _ => {}
        }
    }

    uses
}

/// Returns the field at the start of `tokens`, unless they start with a method call.
fn field(tokens: &[TokenTree]) -> Option<String> {
    match tokens {
        [dot, member @ TokenTree::Ident(_), after @ ..]
            if is(dot, '.') && !starts_arguments(after) =>
        {
            Some(member.to_string())
        }
        _ => None,
    }
}

/// Returns whether the tokens start with `(..)` or `::<..>`.
fn starts_arguments(tokens: &[TokenTree]) -> bool {
    match tokens {
        [TokenTree::Group(group), ..] => group.delimiter() == Delimiter::Parenthesis,
        [first, second, ..] => is(first, ':') && is(second, ':'),
        _ => false,
    }
}
