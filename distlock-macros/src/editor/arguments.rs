//! Splits the attribute's arguments while they are still being typed.
//!
//! Unlike `parse::args`, this module preserves the tokens of a value that doesn't parse, such as
//! `order.`.

use proc_macro2::{Delimiter, Ident, TokenStream, TokenTree};
use quote::quote;
use syn::ext::IdentExt;
use syn::parse::Parser;
use syn::{Arm, Expr};

use super::choice::blank;

/// An argument that begins with a name.
pub(super) struct Argument {
    pub(super) name: Ident,
    /// The tokens after the `=`, or the parentheses of `skip(..)` or `allow(..)`. May be empty.
    pub(super) value: TokenStream,
}

/// Returns the arguments in order. An empty argument, such as the one after a trailing comma, is
/// given the name that [`blank`] returns.
pub(super) fn split(args: TokenStream) -> Vec<Argument> {
    let tokens: Vec<TokenTree> = args.into_iter().collect();
    let mut rest = tokens.as_slice();
    let mut arguments = Vec::new();

    loop {
        let (first, after) = rest.split_at(first_length(rest));
        arguments.extend(argument(first));

        let Some((_comma, after)) = after.split_first() else {
            return arguments;
        };
        rest = after;
    }
}

/// Returns the number of tokens of the first argument. A comma may be part of a value, as in
/// `join::<A, B>(a, b)`. An incomplete argument ends at the first comma.
fn first_length(tokens: &[TokenTree]) -> usize {
    let is_comma = |token: &_| matches!(token, TokenTree::Punct(it) if it.as_char() == ',');
    let mut ends = (0..=tokens.len()).filter(|end| tokens.get(*end).is_none_or(is_comma));
    let first_comma = ends.clone().next().unwrap_or_default();

    let is_complete = |end: &usize| {
        let (candidate, _) = tokens.split_at(*end);
        argument(candidate).is_none_or(|argument| is_value(&argument.value))
    };
    ends.find(is_complete).unwrap_or(first_comma)
}

/// Returns whether the tokens are empty, an expression, or a pattern with an optional guard.
fn is_value(tokens: &TokenStream) -> bool {
    tokens.is_empty()
        || syn::parse2::<Expr>(tokens.clone()).is_ok()
        || syn::parse2::<Arm>(quote!(#tokens => {})).is_ok()
}

fn argument(tokens: &[TokenTree]) -> Option<Argument> {
    let Some((name, rest)) = tokens.split_first() else {
        return Some(Argument {
            name: blank(),
            value: TokenStream::new(),
        });
    };

    // Parse the name with syn, which sees through the invisible group that a `macro_rules!` macro
    // may wrap it in.
    let name = Ident::parse_any.parse2(name.clone().into()).ok()?;
    let value = match rest {
        [TokenTree::Punct(sign), value @ ..] if sign.as_char() == '=' => quote!(#(#value)*),
        [TokenTree::Group(list)] if list.delimiter() == Delimiter::Parenthesis => quote!(#list),
        _ => TokenStream::new(),
    };

    Some(Argument {
        name: name.unraw(),
        value,
    })
}

#[cfg(test)]
mod tests {
    use quote::quote;

    #[test]
    fn incomplete_values_keep_their_tokens() {
        let args = quote!(
            key = order., wait =, "a", name = join::<A, B>(a, b), skip(a, b),
            definite = e if is::<A, B>(e), fenc,
        );

        let arguments = super::split(args).into_iter();
        let arguments: Vec<_> = arguments
            .map(|it| format!("{}: {}", it.name, it.value.to_string().replace(' ', "")))
            .collect();

        assert_eq!(
            arguments,
            [
                "key: order.",
                "wait: ",
                "name: join::<A,B>(a,b)",
                "skip: (a,b)",
                "definite: eifis::<A,B>(e)",
                "fenc: ",
                "__distlock_blank: ",
            ]
        );
    }
}
