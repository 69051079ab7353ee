//! Collects compile errors so that they can be reported together, each pointing at its own tokens.

use proc_macro2::Span;
use quote::ToTokens;
use syn::Error;

/// The errors found so far, combined into one `syn::Error`.
#[derive(Default)]
pub(crate) struct Errors(Option<Error>);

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
        self.0.is_none()
    }

    pub(crate) fn push(&mut self, error: Error) {
        match &mut self.0 {
            None => self.0 = Some(error),
            Some(earlier) => earlier.combine(error),
        }
    }

    /// Returns the combined error, or `value` if there is none.
    pub(crate) fn or<T>(self, value: T) -> syn::Result<T> {
        match self.0 {
            None => Ok(value),
            Some(error) => Err(error),
        }
    }
}
