//! Collects compile errors so that they can be reported together, each pointing at its own tokens.

use proc_macro2::{Span, TokenStream};
use quote::{ToTokens, quote};
use syn::{Attribute, Error};

/// The errors found so far.
#[derive(Default)]
pub(crate) struct Errors {
    certain: Vec<Error>,
    /// The errors that are behind a `#[cfg]`, which only the compiler can evaluate.
    conditional: TokenStream,
}

impl Errors {
    /// Adds an error that spans all of `tokens`.
    pub(crate) fn at(&mut self, tokens: &impl ToTokens, message: impl AsRef<str>) {
        self.push(Error::new_spanned(tokens, message.as_ref()));
    }

    /// Adds an error about something that is missing. There are no tokens to point to, so the error
    /// spans the whole attribute.
    pub(crate) fn missing(&mut self, message: impl AsRef<str>) {
        self.push(Error::new(Span::call_site(), message.as_ref()));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.certain.is_empty()
    }

    pub(crate) fn count(&self) -> usize {
        self.certain.len()
    }

    pub(crate) fn push(&mut self, error: Error) {
        self.certain.push(error);
    }

    /// Adds an error that applies only in the builds in which the `#[cfg]` attributes hold.
    pub(crate) fn push_if(&mut self, conditions: &[Attribute], error: Error) {
        if conditions.is_empty() {
            return self.push(error);
        }

        let error = error.into_compile_error();
        self.conditional.extend(quote!(#(#conditions)* #error));
    }

    pub(crate) fn append(&mut self, more: Errors) {
        self.certain.extend(more.certain);
        self.conditional.extend(more.conditional);
    }

    /// Returns the combined error, or `value` if no error is certain.
    pub(crate) fn or<T>(self, value: T) -> syn::Result<T> {
        let mut errors = self.certain.into_iter();
        let Some(mut first) = errors.next() else {
            return Ok(value);
        };

        first.extend(errors);
        Err(first)
    }

    /// Returns a `compile_error!` item for each error.
    pub(crate) fn into_items(self) -> TokenStream {
        let certain = self.certain.into_iter().map(Error::into_compile_error);
        certain.chain([self.conditional]).collect()
    }
}
