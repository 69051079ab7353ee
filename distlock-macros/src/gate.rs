//! Generates the gate of a function with `at_most_once`. Before the body, the gate writes the mark
//! of this attempt, or calls `recover` if it finds an earlier one.

use proc_macro2::{Ident, Span, TokenStream};
use quote::quote_spanned;
use syn::Expr;
use syn::spanned::Spanned;

use crate::args::Definite;
use crate::at_most_once::AtMostOnce;
use crate::call::{operand, private};
use crate::check::Spec;
use crate::mentions::Mentions;
use crate::params::{self, Param};

/// The properties of the function that its gates need.
pub(crate) struct Gated<'a> {
    pub(crate) params: &'a [Param],
    /// The statement that tells the compiler the type of the result.
    pub(crate) declared: TokenStream,
    pub(crate) is_blocking: bool,
}

impl Gated<'_> {
    // Input:
    //     recover = find_charge(id), definite = PayError::Declined
    //
    // Output:
    //     async move {
    //         let mut __distlock_gate = SOURCE.gate(false);
    //         while __distlock_gate.needs_recovery().await {
    //             let __distlock_found = find_charge(id).await?;
    //             if let Some(__distlock_found) = __distlock_found {
    //                 return Ok(__distlock_found);
    //             }
    //         }
    //         let __distlock_returned = BODY.await;
    //         match &__distlock_returned {
    //             Err(PayError::Declined) => __distlock_gate.had_no_effect(),
    //             _ => {}
    //         }
    //         __distlock_returned
    //     }
    //
    /// Wraps the future `body` in a gate. The parameters move into the body only after the gate, so
    /// `recover` can borrow them.
    pub(crate) fn around(
        &self,
        body: &TokenStream,
        spec: &Spec,
        options: &AtMostOnce,
        source: &Ident,
    ) -> TokenStream {
        let private = private(&spec.krate, Span::mixed_site());
        let Gated {
            declared,
            is_blocking,
            ..
        } = self;
        let (before, recover) = options
            .recover
            .as_ref()
            .map(|recover| self.recover(recover, spec, source))
            .unzip();
        let definite = options
            .definite
            .as_ref()
            .map(|Definite { pattern, guard }| {
                let guard = guard.as_slice();
                quote_mixed! {
                    match &__distlock_returned {
                        #private::Result::Err(#pattern) #(if #guard)* =>
                            __distlock_gate.had_no_effect(),
                        _ => {}
                    }
                }
            });
        quote_mixed! {
            async move {
                #declared
                #before
                let mut __distlock_gate = #source.gate(#is_blocking);
                while __distlock_gate.needs_recovery().await { #recover }
                let __distlock_returned = #body.await;
                #definite
                __distlock_returned
            }
        }
    }

    /// Returns the statements that bind the variables that `recover` uses, and those that call it
    /// once.
    fn recover(&self, recover: &Expr, spec: &Spec, source: &Ident) -> (TokenStream, TokenStream) {
        let place = Span::mixed_site().located_at(recover.span());
        let private = private(&spec.krate, place);
        let mentions = Mentions::of(quote_mixed!(#recover));
        let is_used = |name: &&Ident| mentions.contains(&name.to_string());
        let lease = spec.lease.iter().filter(is_used);
        let token = spec.fencing_token.iter().filter(is_used);
        let mutable = params::mutable(self.params).filter(is_used);
        let before = quote_mixed! {
            #(let #lease = #source.again().get();)*
            #(let #token = #private::fencing_token(#source.again().get());)*
            #(#[allow(unused_mut)] let mut #mutable = #mutable;)*
        };
        let call = operand(recover, place);
        let answer = if self.is_blocking {
            call
        } else {
            quote_spanned!(place=> #call.await)
        };
        let answer = params::with_bindings(answer, self.params, &mentions);
        let ask = quote_spanned! {place=>
            let __distlock_found: #private::Result<#private::Option<_>, _> = #answer;
            if let #private::Option::Some(__distlock_found) = __distlock_found? {
                return #private::Result::Ok(__distlock_found);
            }
        };
        (before, ask)
    }
}
