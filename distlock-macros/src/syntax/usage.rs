//! Finds out how a body or a key uses a variable. The scan works on tokens, and ignores shadowing.

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::syntax::mentions::{flat, is};

/// A way in which code uses a variable: as a whole, through a method, or through a field.
#[derive(PartialEq)]
pub(crate) enum Use {
    /// `send(order)`
    Whole,
    /// `order.total()`
    Method,
    /// `order.cents`, or `order.items.iter()`
    Field(String),
}

impl Use {
    pub(crate) fn field(&self) -> Option<&str> {
        match self {
            Use::Field(name) => Some(name),
            Use::Whole | Use::Method => None,
        }
    }
}

/// Returns the uses of `variable` in `tokens`.
pub(crate) fn of(variable: &str, tokens: TokenStream) -> Vec<Use> {
    let tokens = flat(tokens);
    let mut uses = Vec::new();
    for at in 0..tokens.len() {
        match tokens.split_at(at) {
            (_, [TokenTree::Group(group), ..]) => uses.extend(of(variable, group.stream())),
            // Skip a member of the same name, a declaration, and the start of a path.
            ([.., other, dot], _) if is(dot, '.') && !is(other, '.') => {}
            (_, [_, sign, ..]) if is(sign, '=') || is(sign, ':') => {}
            (_, [TokenTree::Ident(name), after @ ..]) if name == variable => uses.push(read(after)),
            _ => {}
        }
    }

    uses
}

/// Reads the field or the method call at the start of `tokens`, if there is one.
fn read(tokens: &[TokenTree]) -> Use {
    match tokens {
        [
            dot,
            member @ (TokenTree::Ident(_) | TokenTree::Literal(_)),
            after @ ..,
        ] if is(dot, '.') => {
            if starts_arguments(after) {
                Use::Method
            } else {
                Use::Field(member.to_string())
            }
        }
        _ => Use::Whole,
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
