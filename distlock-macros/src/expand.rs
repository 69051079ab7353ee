//! Generates the locked function, a single call into the runtime that passes the body as a future.
//!
//! This stage can't fail. The code is built from the inside out:
//!
//! 1. The body becomes a future that owns the parameters, so they are dropped before the lock is
//!    released.
//! 2. With `on_drop = finish`, that future is wrapped to record when it starts.
//! 3. The gates of all attributes that have `at_most_once` wrap the future (see `gate`).
//! 4. Each attribute wraps the future in a call to `run`. The top attribute is the outermost lock,
//!    and each other one is linked to the one above it, so that they act as one call.
//!
//! Spans matter throughout. `place` is the location at which the compiler reports an error in the
//! generated tokens. `tests/ui` checks those errors, and `tests/macro_parity` checks that a locked
//! function behaves like the plain one.
//!
//! The resulting future is about 1 KB larger than the function's arguments, because the body is
//! stored on the heap. It is neither `Sync` nor `Unpin`.

pub(crate) mod call;
mod gate;
mod stack;
pub(crate) mod warnings;
pub(crate) mod neighbours;

use proc_macro2::{Ident, Span, TokenStream, TokenTree};
use quote::{ToTokens, format_ident, quote, quote_spanned};
use syn::ext::IdentExt;
use syn::spanned::Spanned;
use syn::{Path, ReturnType, Type};

use self::call::private;
use self::gate::Gated;
use crate::check::{Spec, detach};
use crate::parse::function::Function;
use crate::syntax::mentions::Mentions;
use crate::syntax::params::{self, Param};
use crate::syntax::returning::{self, Shape};
use crate::syntax::types;

// Input:
//     #[distributed_lock(key = "order:<id>", ttl = "30s", lease = lease)]
//     async fn pay(id: u64) -> Result<Receipt, OrderError> { BODY }
//
// Output, with `::distlock::__private::` before every name that is not the user's:
//     async fn pay(id: u64) -> Result<Receipt, OrderError> {
//         let __distlock_key = KEY;
//         let mut __distlock_call =
//             Call::new(Option::None, __distlock_key, OPTIONS, site!("pay", "order:*"));
//         let __distlock_lease = __distlock_call.lease();
//         run(
//             __distlock_call,
//             async move {{
//                 RETURN_TYPE_HINT;
//                 let lease = __distlock_lease.get();
//                 let id = id;
//                 let _ = &id;
//                 { ; BODY }
//             }},
//             by_outcome(),
//         )
//         .await
//     }
//
/// Generates the locked function.
///
/// If the function returns a future, the generated code doesn't await the call (see [`begin`]). A
/// blocking function calls `run_blocking`, with `synchronous(move || { .. })` in place of the async
/// block.
///
/// Generated variables begin with `__distlock_`. Hygiene alone isn't enough, because a pattern
/// still resolves to a unit struct or a constant of the same name.
pub(crate) fn expand(mut function: Function, spec: &Spec, imports: &TokenStream) -> TokenStream {
    // Inspect the user's patterns first, because `neighbours::params` may replace them with names.
    let used = spec.used(&function);
    let on_drop = detach::requested(spec);
    let warnings = warnings::of_function(&function, spec);

    let (params, warning) = neighbours::params(
        &mut function,
        &spec.krate,
        neighbours::needs_whole_for(spec),
    );
    let seen = params::with_hidden_patterns(&params, &function.hidden);
    let output = output_span(&function);

    // For each lock attribute, collect the variables that will hold a `LeaseSource` for its call.
    let mut leases = Vec::new();
    for spec in spec.all() {
        leases.push(bind_leases(&mut function, spec));
    }

    let mut inner = match function.shape {
        Shape::Async | Shape::Blocking => block(&function, &params, &used, spec),
        Shape::Opaque | Shape::Boxed => {
            begin(&function, &params, &used, &spec.krate, on_drop.is_some())
        }
    };
    if on_drop.is_some() {
        inner = quote_mixed!(__distlock_start.mark(#inner));
    }

    // Put the gates inside all attributes, so that a failed acquisition can't leave a key in doubt.
    inner = with_gates(inner, &function, &seen, spec, &mut leases);
    for (index, leases) in leases.iter_mut().enumerate().take(spec.lower.len()) {
        leases.push(stack::link(index));
    }

    let awaited = (function.shape == Shape::Async).then(|| quote_spanned!(output=> .await));
    let has_on_drop = spec.all().any(|it| it.has_on_drop);
    let handles_drop = has_on_drop || spec.all().any(Spec::is_idempotent);
    let layer = |index: usize, of| Layer {
        spec: of,
        index,
        leases: leases.get(index).map_or(&[], Vec::as_slice),
        usage: call::Usage {
            needs_lease: leases.get(index).is_some_and(|it| !it.is_empty()),
            position: stack::position(spec, index, function.shape),
            can_hold: spec.can_hold(of),
            // Only the innermost call knows whether the function has started.
            is_quiet_on_drop: handles_drop || index < spec.lower.len(),
            cancels_on_drop: has_on_drop && on_drop.is_none(),
        },
        is_saved: spec.all().any(Spec::is_idempotent),
        may_detach: on_drop.is_some(),
    };
    for (index, lower) in spec.lower.iter().enumerate().rev() {
        let (call, run) = locked(&function, &seen, &layer(index + 1, lower), &inner);
        let call = quote_spanned!(output=> { #call #run #awaited });
        inner = match function.shape {
            Shape::Async => quote_spanned!(output=> async move #call),
            Shape::Blocking => synchronous(&call, &spec.krate),
            Shape::Opaque | Shape::Boxed => call,
        };
    }

    let (call, run) = locked(&function, &seen, &layer(0, spec), &inner);
    let run = finish_on_drop(run, on_drop, &spec.krate);
    let no_future = no_future(&function, &spec.krate);
    let mut body = quote!(#imports #warning #warnings #no_future #call #run #awaited);
    if function.shape == Shape::Boxed {
        let private = private(&spec.krate, output);
        body = quote_spanned!(output=> #private::Box::pin({ #body }));
    }
    Function { body, ..function }.into_token_stream()
}

/// One attribute of the function.
struct Layer<'a> {
    spec: &'a Spec,
    /// The attribute's position, counted from the top.
    index: usize,
    /// The variables that need a `LeaseSource` from this attribute's call.
    leases: &'a [Ident],
    usage: call::Usage,
    /// Whether any attribute saves the function's result. Each attribute then needs to be able to
    /// serialize it, because the first one to see the result does that for all of them.
    is_saved: bool,
    /// Whether the call may continue in its own task after it is dropped.
    may_detach: bool,
}

/// Wraps the body in the gates of the attributes with `at_most_once`, if there are any.
fn with_gates(
    body: TokenStream,
    function: &Function,
    seen: &[Param],
    top: &Spec,
    leases: &mut [Vec<Ident>],
) -> TokenStream {
    if top.all().all(|spec| spec.at_most_once.is_none()) {
        return body;
    }

    for (index, (spec, leases)) in top.all().zip(leases).enumerate() {
        if spec.at_most_once.is_some() {
            leases.push(gate::source(index));
        }
    }

    let gated = Gated {
        params: seen,
        declared: return_type_hint(returning::output(&function.sig), &top.krate),
        output: output_span(function),
        is_blocking: function.shape == Shape::Blocking,
        may_detach: detach::requested(top).is_some(),
    };
    gated.around(&body, top)
}

/// Generates a compile-time check that a `blocking` function's return type isn't an alias for a
/// future. Such a future would run without the lock.
fn no_future(function: &Function, krate: &Path) -> Option<TokenStream> {
    let ReturnType::Type(_, ty) = &function.sig.output else {
        return None;
    };

    // Skip types that contain `impl Trait`, because the check can't name them. A function that
    // returns `impl Future` isn't `blocking` anyway.
    let is_named = matches!(**ty, Type::Path(_) | Type::Group(_))
        && returned(function)?.to_token_stream().to_string() == ty.to_token_stream().to_string();

    let place = output_span(function);
    let private = private(krate, place);
    (function.shape == Shape::Blocking && is_named).then(|| {
        quote_spanned! {place=>
            {
                use #private::AnyValue as _;
                #private::no_future(#private::Probe::<#ty>::NEW.kind())
            };
        }
    })
}

// Input:
//     run(.., __distlock_start.mark(BODY), ..)
//
// Output:
//     let (__distlock_started, __distlock_start) = Started::pair();
//     finish_on_drop(__distlock_started, run(..))
//
/// Wraps `run` so that it continues in its own task if it is dropped after the body has started.
fn finish_on_drop(run: TokenStream, on_drop: Option<&Ident>, krate: &Path) -> TokenStream {
    let Some(on_drop) = on_drop else { return run };

    let place = Span::mixed_site().located_at(on_drop.span());
    let private = private(krate, place);
    quote_spanned! {place=>
        let (__distlock_started, __distlock_start) = #private::Started::pair();
        #private::finish_on_drop(__distlock_started, #run)
    }
}

/// Wraps `code` in the function's original braces. Their span makes the compiler treat the block as
/// the user's code, regardless of its contents, so the user's lints apply to it.
///
/// The closure or async block around the user's code also needs these braces, because coverage
/// tools only count code whose location is between the enclosing braces.
pub(crate) fn braces(function: &Function, code: TokenStream) -> TokenStream {
    let mut block = TokenStream::new();
    function
        .brace
        .surround(&mut block, |tokens| tokens.extend(code));
    block
}

/// Returns the `LeaseSource` variables from which the body gets its lease and its fencing token.
///
/// If the function returns a future, this also binds the lease and the token inside the body's
/// async blocks. Otherwise, [`block`] binds them.
fn bind_leases(function: &mut Function, spec: &Spec) -> Vec<Ident> {
    let lease = spec.lease.as_ref();
    let token = spec.fencing_token.as_ref();
    if !function.shape.returns_future() {
        return lease.into_iter().chain(token).map(source).collect();
    }

    let mut sources = Vec::new();
    for (name, is_token) in [(lease, false), (token, true)] {
        let Some(name) = name else { continue };

        let get = |source: &Ident| {
            let private = private(&spec.krate, Span::mixed_site());
            let value = quote_mixed!(#source.get());
            if is_token {
                quote_mixed!(#private::fencing_token(#value))
            } else {
                value
            }
        };

        let (body, more) = returning::bind_lease(std::mem::take(&mut function.body), name, &get);
        function.body = body;
        sources.extend(more);
    }

    sources
}

/// Returns the name of the generated variable that holds the `LeaseSource` for the user's variable
/// `name`. We can't reuse `name`, because it might start with `_`, which marks it as unused.
fn source(name: &Ident) -> Ident {
    format_ident!("__distlock_{}", name.unraw(), span = Span::mixed_site())
}

/// Returns the statements that build the call, and the expression that runs the future `inner`
/// under its lock.
fn locked(
    function: &Function,
    seen: &[Param],
    layer: &Layer<'_>,
    inner: &TokenStream,
) -> (TokenStream, TokenStream) {
    let Layer { spec, leases, .. } = layer;
    let call = call::bind(function, seen, spec, &layer.usage);

    let shared = (spec.or_else.is_some() && spec.at_most_once.is_some()).then(|| {
        let private = private(&spec.krate, Span::mixed_site());
        let [or_else, refusal] = gate::or_else_pair(layer.index);
        quote_mixed!(let (#or_else, #refusal) = #private::SharedOrElse::pair();)
    });

    let bind = quote_mixed!(#call #(let #leases = __distlock_call.lease();)* #shared);
    (bind, run(function, layer, inner))
}

/// Generates the call of `run`, `run_blocking`, or their variant with `or_else`.
fn run(function: &Function, layer: &Layer<'_>, inner: &TokenStream) -> TokenStream {
    let Layer {
        spec, may_detach, ..
    } = *layer;
    let output = output_span(function);
    let private = private(&spec.krate, output);

    let saving = layer.is_saved.then(|| {
        let saving = saving(function, spec);
        quote_spanned!(output=> .saving(#saving))
    });

    let run = if function.shape == Shape::Blocking {
        "run_blocking"
    } else {
        "run"
    };
    let run = Ident::new(run, output);

    let Some(or_else) = &spec.or_else else {
        return quote_spanned! {output=>
            #private::#run(__distlock_call, #inner, #private::by_outcome()#saving)
        };
    };

    let owning = returning::owning(or_else);
    let or_else = if function.shape.returns_future() || may_detach {
        &owning
    } else {
        or_else
    };

    // Use the closure's span, so that errors about its trait bounds point to the closure.
    let place = Span::mixed_site().located_at(or_else.span());
    let asking = call::private(&spec.krate, place);
    let paired = if spec.at_most_once.is_some() {
        let [shared, _] = gate::or_else_pair(layer.index);
        quote_spanned!(place=> #shared.or_else(#inner, #or_else))
    } else {
        quote_spanned!(place=> #asking::or_else(#inner, #or_else))
    };

    let run = format_ident!("{run}_or_else", span = output);
    quote_spanned!(output=> #private::#run(__distlock_call, #paired #saving))
}

/// Generates the functions that serialize and replay the function's result.
fn saving(function: &Function, spec: &Spec) -> TokenStream {
    let output = output_span(function);
    let private = private(&spec.krate, output);
    let returned = returned(function).map_or_else(|| quote!(()), ToTokens::into_token_stream);
    quote_spanned!(output=> #private::saving::<#returned>())
}

/// Returns the declared type of the function's result, with `_` for each `impl Trait`.
pub(crate) fn returned(function: &Function) -> Option<Type> {
    let mut ty = returning::output(&function.sig)?.clone();
    types::erase_impl_traits(&mut ty);
    Some(ty)
}

/// Returns the span of the return type, where the compiler should report an error if the runtime's
/// trait bounds aren't satisfied.
pub(crate) fn output_span(function: &Function) -> Span {
    let span = match returning::output(&function.sig) {
        // On stable Rust, a path's span covers only its first token. Point to the last segment
        // instead, which is more informative.
        Some(Type::Path(ty)) => ty
            .path
            .segments
            .last()
            .map_or(ty.span(), |last| last.ident.span()),
        Some(ty) => ty.span(),
        None => function.sig.ident.span(),
    };
    Span::mixed_site().located_at(span)
}

/// Generates the body as a future that owns the parameters and has the declared type.
///
/// The user's code stays in its original braces, because their edition determines when the tail
/// expression's temporaries are dropped. That must happen before the parameters are dropped.
fn block(function: &Function, params: &[Param], used: &Mentions, spec: &Spec) -> TokenStream {
    let Function { sig, body, .. } = function;
    let moves = params::move_all(sig, params, used);
    let declared = return_type_hint(returning::output(sig), &spec.krate);

    let leases = spec.all().map(|spec| {
        let private = private(&spec.krate, Span::mixed_site());
        let lease = spec.lease.as_slice();
        let token = spec.fencing_token.as_slice();
        let lease_source = lease.iter().map(source);
        let token_source = token.iter().map(source);
        quote_mixed! {
            #(let #lease = #lease_source.get();)*
            #(let #token = #private::fencing_token(#token_source.get());)*
        }
    });

    let block = braces(function, two_statements(body));
    // Add a pair of braces with this crate's edition, so that any remaining temporaries of the tail
    // expression are dropped before the parameters. A plain function drops them in that order in
    // every edition.
    let block = quote_mixed!({ #declared #(#leases)* #moves #block });
    let block = braces(function, block);

    if sig.asyncness.is_some() {
        quote_mixed!(async move #block)
    } else {
        synchronous(&block, &spec.krate)
    }
}

/// Wraps a synchronous block in a future that completes in its first poll.
///
/// The block becomes a closure, so `#[track_caller]` has no effect on a `blocking` function.
fn synchronous(block: &TokenStream, krate: &Path) -> TokenStream {
    quote_mixed!(#krate::__private::synchronous(move || #block))
}

/// Prefixes the body with an empty statement, so that the compiler doesn't warn about unnecessary
/// braces if the body is a single expression.
pub(crate) fn two_statements(body: &TokenStream) -> TokenStream {
    // Don't add a `;` if the body already starts with one, because that would hide the compiler's
    // warning about the user's redundant `;`.
    let first = body.clone().into_iter().next();
    let starts_empty = matches!(first, Some(TokenTree::Punct(punct)) if punct.as_char() == ';');
    let empty = (!starts_empty).then(|| quote_mixed!(;));
    quote!(#empty #body)
}

// Input:
//     fn pay(self: Arc<Self>, mut id: u64) -> Pin<Box<dyn Future<Output = Receipt>>> { BODY }
//
// Output:
//     begin(move || -> Pin<Box<dyn Future<Output = Receipt>>> {{
//         let _ = &self;
//         let mut id = id;
//         { BODY }
//     }})
//
/// Generates the body of a function that returns its future. The body runs when the function is
/// called, as in the plain function. We wrap the body in a closure, because a `return` would
/// otherwise bypass the lock.
///
/// `#[track_caller]` has no effect inside a closure, so a function with that attribute uses a block
/// instead, unless its future must be coerced to a boxed type. A `return` in that block fails to
/// compile, because its type differs from our future's.
fn begin(
    function: &Function,
    params: &[Param],
    used: &Mentions,
    krate: &Path,
    may_detach: bool,
) -> TokenStream {
    let Function { sig, body, .. } = function;
    let place = output_span(function);
    let moves = params::move_all(sig, params, used);
    let body = returning::touch(sig, body.clone(), used);
    let block = braces(function, two_statements(&body));

    let output = (function.shape == Shape::Boxed).then(|| {
        let mut output = sig.output.clone();
        if let ReturnType::Type(_, ty) = &mut output {
            types::erase_impl_traits(ty);
        }
        let output = output.into_token_stream();
        if may_detach {
            detach::with_static_lifetimes(output)
        } else {
            output
        }
    });

    let private = private(krate, place);
    let tracked = function
        .attrs
        .iter()
        .any(|attr| attr.path().is_ident("track_caller"));
    if tracked && function.shape == Shape::Opaque {
        return quote_spanned!(place=> { #moves #block });
    }

    let block = braces(function, quote_spanned!(place=> { #moves #block }));
    quote_spanned!(place=> #private::begin(move || #output #block))
}

/// Generates an unreachable `return` of the declared type. Without it, the async block would infer
/// its type from its first `return` or its tail expression, and coercions to the declared type
/// would fail.
pub(crate) fn return_type_hint(output: Option<&Type>, krate: &Path) -> TokenStream {
    let ty = match output {
        None => quote!(()),
        // Nothing coerces to `!`, and returning such a value would trigger `unreachable_code`.
        Some(Type::Never(_)) => return TokenStream::new(),
        Some(ty) => {
            let mut ty = ty.clone();
            types::erase_impl_traits(&mut ty);
            ty.into_token_stream()
        }
    };

    quote_mixed! {
        if let #krate::__private::Option::Some(__distlock_return) =
            #krate::__private::Option::None::<#ty>
        {
            return __distlock_return;
        };
    }
}
