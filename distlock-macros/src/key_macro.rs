//! The `key!` macro, which renders a template using the same generated code as the attribute.

use proc_macro2::TokenStream;
use quote::ToTokens;
use syn::parse::{ParseStream, Parser};
use syn::{Error, LitStr, Path, Token};

use crate::check::key::Key;
use crate::errors::Errors;
use crate::expand::call;
use crate::parse::template::{self, Piece};
use crate::syntax::hygiene;

// Input:
//     $crate, "order:<id>"
//
// Output:
//     { let __distlock_key = KEY; __distlock_key }
//
/// Generates the block that builds the key from the variables in scope.
pub(crate) fn expand(input: TokenStream) -> TokenStream {
    let statements = statements
        .parse2(input)
        .unwrap_or_else(Error::into_compile_error);
    quote_mixed!({ #statements })
}

fn statements(input: ParseStream<'_>) -> syn::Result<TokenStream> {
    let krate: Path = input.parse()?;
    input.parse::<Token![,]>()?;
    let text: LitStr = input.parse()?;

    let (mut pieces, problems) = template::parse(&text.value(), text.span());
    let mut errors = Errors::default();
    for problem in problems {
        errors.at(&text, problem);
    }

    for piece in &mut pieces {
        if let Piece::Placeholder(placeholder) = piece {
            placeholder.expr = syn::parse2(hygiene::in_scope_of(
                placeholder.expr.to_token_stream(),
                text.span(),
            ))?;
        }
    }

    let key = call::key(&krate, &Key::Template(pieces));
    errors.or(quote_mixed!(#key __distlock_key.map(#krate::__private::RenderedKey::into_key)))
}
