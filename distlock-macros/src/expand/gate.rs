//! Generates the gate of a function with `at_most_once`.
//!
//! The *gate* is the code that runs before the body. It writes the mark for this attempt, or calls
//! `recover` if it finds the mark of an earlier attempt.
//!
//! `definite` is matched against a reference to the body's error, and doesn't apply to errors that
//! `recover` returns. Coverage reports leave out the expressions in both arguments.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{format_ident, quote_spanned};
use syn::Expr;
use syn::spanned::Spanned;

use crate::check::Spec;
use crate::check::at_most_once::AtMostOnce;
use crate::expand::call::{error_text, operand, private};
use crate::parse::args::Definite;
use crate::syntax::mentions::Mentions;
use crate::syntax::params::{self, Param};

/// The properties of the function that its gates need.
pub(crate) struct Gated<'a> {
    pub(crate) params: &'a [Param],
    /// The statement that tells the compiler the type of the result.
    pub(crate) declared: TokenStream,
    /// The span of the return type.
    pub(crate) output: Span,
    pub(crate) is_blocking: bool,
    /// Whether the call has `on_drop = finish`.
    pub(crate) may_detach: bool,
}

/// The generated code for one attribute with `at_most_once`, in the order in which it runs.
struct GateCode {
    marking: TokenStream,
    opening: TokenStream,
    closing: TokenStream,
}

/// Returns the `LeaseSource` variable that gives the gates access to the call made by the attribute
/// at `index`.
pub(crate) fn source(index: usize) -> Ident {
    format_ident!("__distlock_source{index}", span = Span::mixed_site())
}

/// Returns the two `SharedOrElse` variables for the attribute at `index`. The call uses the first,
/// and the gate uses the second.
pub(crate) fn or_else_pair(index: usize) -> [Ident; 2] {
    ["or_else", "refusal"]
        .map(|name| format_ident!("__distlock_{name}{index}", span = Span::mixed_site()))
}

impl Gated<'_> {
    // Input:
    //     recover = find_charge(id), definite = PayError::Declined
    //
    // Output, where REFUSE returns the error as the function's value:
    //     async move {
    //         let mut __distlock_gate0 = SOURCE.again().gate(false);
    //         while match __distlock_gate0.needs_recovery().await {
    //             Ok(__distlock_needed) => __distlock_needed,
    //             Err(__distlock_error) => REFUSE,
    //         } {
    //             let __distlock_found = find_charge(id).await?;
    //             if let Some(__distlock_found) = __distlock_found {
    //                 if let Err(__distlock_error) = __distlock_gate0.accept_found().await { REFUSE }
    //                 return Ok(__distlock_found);
    //             }
    //         }
    //         if let Err(__distlock_error) = __distlock_gate0.open() { REFUSE }
    //         let __distlock_returned = BODY.await;
    //         match &__distlock_returned {
    //             Err(PayError::Declined) => __distlock_gate0.had_no_effect(),
    //             _ => __distlock_gate0.failed(ERROR_TEXT),
    //         }
    //         __distlock_returned
    //     }
    //
    /// Wraps the future `body` in the gates of all attributes. The parameters move into the body
    /// only after the gates, so `recover` can borrow them.
    ///
    /// As a result, this future captures the arguments that the body uses. If one of them contains
    /// a reference, such as a `&str`, a function that returns `impl Future` can't be `'static`.
    pub(crate) fn around(&self, body: &TokenStream, top: &Spec) -> TokenStream {
        let gates: Vec<_> = top
            .all()
            .enumerate()
            .filter_map(|(index, spec)| {
                Some(self.gate(top, index, spec, spec.at_most_once.as_ref()?))
            })
            .collect();

        let declared = &self.declared;
        // `open` records that the body is starting, so call it only after every gate has written
        // its mark and run any `recover`.
        let marking = gates.iter().map(|gate| &gate.marking);
        let opening = gates.iter().map(|gate| &gate.opening);
        let closing = gates.iter().map(|gate| &gate.closing);
        quote_mixed! {
            async move {
                #declared
                #(#marking)*
                #(#opening)*
                let __distlock_returned = #body.await;
                #(#closing)*
                __distlock_returned
            }
        }
    }

    /// Generates the gate for `spec`, which is at position `index` in `top.all()`.
    fn gate(&self, top: &Spec, index: usize, spec: &Spec, options: &AtMostOnce) -> GateCode {
        let private = private(&spec.krate, Span::mixed_site());
        let gate = format_ident!("__distlock_gate{index}", span = Span::mixed_site());
        let source = source(index);
        let is_blocking = self.is_blocking;
        let refuse = self.refuse(index, spec);

        let lower_checks = self.lower_checks(top, index);
        let checks = quote_mixed! {
            if let #private::Result::Err(__distlock_error) = #gate.accept_found().await { #refuse }
            #lower_checks
        };
        let (before, recover) = options
            .recover
            .as_ref()
            .map(|recover| self.recover(recover, spec, &source, &checks))
            .unzip();
        let finishing = (self.may_detach && recover.is_some())
            .then(|| quote_mixed!(.finishing(&__distlock_start)));
        let borrowing = spec.relies_on_caller.then(|| quote_mixed!(.borrowing()));

        let definite = options.definite.as_ref().map(|Definite { pattern, guard }| {
            let guard = guard.as_slice();
            quote_mixed!(#private::Result::Err(#pattern) #(if #guard)* => #gate.had_no_effect(),)
        });

        let error_text = error_text(&private, &quote_mixed!(&__distlock_returned));

        GateCode {
            marking: quote_mixed! {
                #before
                let mut #gate = #source.again().gate(#is_blocking)#finishing #borrowing;
                while match #gate.needs_recovery().await {
                    #private::Result::Ok(__distlock_needed) => __distlock_needed,
                    #private::Result::Err(__distlock_error) => { #refuse }
                } { #recover }
            },
            opening: quote_mixed! {
                if let #private::Result::Err(__distlock_error) = #gate.open() { #refuse }
            },
            closing: quote_mixed! {
                match &__distlock_returned {
                    #definite
                    _ => #gate.failed(#error_text),
                }
            },
        }
    }

    /// Generates a check for each at-most-once attribute below index `upper`, to ensure that any
    /// mark on its key belongs to the same request as this call.
    ///
    /// Each gate normally checks this itself. However, if the upper attribute's `recover` finds a
    /// result, the function returns before the lower gates run.
    fn lower_checks(&self, top: &Spec, upper: usize) -> TokenStream {
        let check = |(index, spec): (usize, &Spec)| {
            let private = private(&spec.krate, Span::mixed_site());
            let source = source(index);
            let is_blocking = self.is_blocking;
            let refuse = self.refuse(index, spec);

            quote_mixed! {
                let __distlock_check = #source.again().gate(#is_blocking).ensure_same_request();
                if let #private::Result::Err(__distlock_error) = __distlock_check.await { #refuse }
            }
        };

        let lower = top.all().enumerate().skip(upper + 1);
        lower
            .filter(|(_, spec)| spec.at_most_once.is_some())
            .map(check)
            .collect()
    }

    /// Generates the statement that returns `__distlock_error` in the same way that the attribute
    /// at `index` returns any other lock error. No attribute saves that value as a result.
    fn refuse(&self, index: usize, spec: &Spec) -> TokenStream {
        let private = private(&spec.krate, self.output);
        let [_, refusal] = or_else_pair(index);
        let error = quote_mixed!(__distlock_error);
        let value = if spec.or_else.is_some() {
            quote_mixed!(#refusal.refuse(#error))
        } else {
            quote_spanned!(self.output=> #private::Outcome::lock_failed(#error))
        };

        quote_mixed!(return #value;)
    }

    /// Returns two groups of statements. The first binds the variables that `recover` uses, and the
    /// second calls `recover` once.
    fn recover(
        &self,
        recover: &Expr,
        spec: &Spec,
        source: &Ident,
        checks: &TokenStream,
    ) -> (TokenStream, TokenStream) {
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
            let __distlock_found = __distlock_found?;
            if let #private::Option::Some(__distlock_found) = __distlock_found {
                #checks
                return #private::Result::Ok(__distlock_found);
            }
        };
        (before, ask)
    }
}
