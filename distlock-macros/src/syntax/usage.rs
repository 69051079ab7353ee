//! Finds out how a body or a key uses a variable. The scan works on tokens, and ignores shadowing.

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::syntax::mentions::{flat, is};
use crate::syntax::naming;

/// Methods that are called on data. Any other method suggests a service, as in `self.bank.pay()`.
const METHODS_OF_DATA: &[&str] = &[
    "as_bytes",
    "as_deref",
    "as_str",
    "clone",
    "into",
    "into_iter",
    "iter",
    "len",
    "to_owned",
    "to_string",
    "trim",
];

/// The last words of a service's settings, such as `base_url` and `api_key`.
const SETTINGS: &[&str] = &["endpoint", "key", "secret", "timeout", "token", "url"];

/// A way in which code uses a variable: as a whole, through a method, or through a field.
#[derive(PartialEq)]
pub(crate) enum Use {
    /// `send(order)`
    Whole,
    /// `order.total()`
    Method(String),
    /// `order.cents`, or `order.items.iter()` with the method that is called on the field.
    Field {
        name: String,
        method: Option<String>,
    },
}

impl Use {
    /// Returns the name of the field or the method.
    pub(crate) fn member(&self) -> Option<&str> {
        match self {
            Use::Whole => None,
            Use::Method(name) | Use::Field { name, .. } => Some(name),
        }
    }

    pub(crate) fn field(&self) -> Option<&str> {
        match self {
            Use::Field { name, .. } => Some(name),
            _ => None,
        }
    }

    /// Returns the name of the field, unless it seems to be a service or a setting.
    pub(crate) fn data(&self) -> Option<&str> {
        let Use::Field { name, method } = self else {
            return None;
        };

        let is_service = method
            .as_deref()
            .is_some_and(|it| !METHODS_OF_DATA.contains(&it));
        let is_means =
            is_service || naming::is_handle(name) || naming::last_word_is(name, SETTINGS);
        (!is_means || naming::is_amount(name)).then_some(name)
    }
}

/// Returns the uses of `self` in a body. `#[async_trait]` renames it to `__self`.
pub(crate) fn of_receiver(body: &TokenStream) -> Vec<Use> {
    let is_renamed = body.to_string().contains("__self");
    of(if is_renamed { "__self" } else { "self" }, body.clone())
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

/// Reads the fields and the method call at the start of `tokens`.
fn read(mut tokens: &[TokenTree]) -> Use {
    let mut first_field = None;
    let mut method = None;
    while let [dot, member, after @ ..] = tokens
        && is(dot, '.')
        && matches!(member, TokenTree::Ident(_) | TokenTree::Literal(_))
    {
        if starts_arguments(after) {
            method = Some(member.to_string());
            break;
        }
        first_field.get_or_insert_with(|| member.to_string());
        tokens = after;
    }

    match (first_field, method) {
        (Some(name), method) => Use::Field { name, method },
        (None, Some(name)) => Use::Method(name),
        (None, None) => Use::Whole,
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
