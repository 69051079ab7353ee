//! `key!`: renders a template outside of the attribute, with the same code.

use proc_macro2::{Span, TokenStream};
use quote::{ToTokens, quote_spanned};
use syn::parse::{ParseStream, Parser};
use syn::{Error, LitStr, Path, Token};

use crate::key::Key;
use crate::mistakes::Mistakes;
use crate::template::{self, Piece};
use crate::{call, hygiene};

// Input:
//     $crate, "order:<id>"
//
// Output:
//     { let __distlock_key = KEY; __distlock_key }
pub(crate) fn expand(input: TokenStream) -> TokenStream {
    let statements = statements
        .parse2(input)
        .unwrap_or_else(Error::into_compile_error);
    quote_spanned!(Span::mixed_site()=> { #statements })
}

fn statements(input: ParseStream<'_>) -> syn::Result<TokenStream> {
    let (krate, _, text): (Path, Token![,], LitStr) =
        (input.parse()?, input.parse()?, input.parse()?);
    let (mut pieces, problems) = template::parse(&text.value(), text.span());
    let mut mistakes = Mistakes::default();
    for problem in problems {
        mistakes.under(&text, problem);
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
    mistakes.or(quote_spanned!(Span::mixed_site()=> #key __distlock_key))
}
