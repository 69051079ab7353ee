//! Warns about arguments that compile, but almost never do what their author intended.
//!
//! A macro can emit a warning only through a deprecation. Each warning is therefore a call to an
//! empty, deprecated function in the runtime, whose deprecation note contains the message.

mod key_order;
mod request_id;

use proc_macro2::{Delimiter, Ident, Spacing, Span, TokenStream, TokenTree};
use quote::{ToTokens, quote_spanned};
use syn::spanned::Spanned;
use syn::{Attribute, Expr, Pat, Path};

use self::request_id::REQUEST_IDS;
use crate::check::Spec;
use crate::check::fingerprint::Fingerprint;
use crate::check::key::{Key, Keys};
use crate::check::options::Value;
use crate::expand::call::{borrowed_transaction, private};
use crate::expand::stack;
use crate::kind::Kind;
use crate::parse::function::{Binding, Function, is_called};
use crate::parse::template::placeholders;
use crate::syntax::mentions::{Mentions, flat};
use crate::syntax::{params, returning, types};

/// The shortest `settle` that doesn't trigger a warning. Anything shorter is more likely to be in
/// the wrong unit than to reflect a provider's real delay.
const MIN_SETTLE_MILLIS: u64 = 1_000;

/// Functions, macros and modules whose value differs in each call.
const FRESH_VALUES: &[&str] = &[
    "elapsed",
    "fastrand",
    "nanoid",
    "new_v4",
    "new_v7",
    "now",
    "now_local",
    "now_utc",
    "now_v7",
    "random",
];

/// Methods that round a time. We don't warn about `now()` in a key that uses one of them, because
/// such a key is meant to change periodically, for example once a day.
const ROUNDINGS: &[&str] = &["date", "date_naive", "format"];

/// Common names of values that describe a single attempt, and so change on a retry. Request IDs are
/// listed separately, in `REQUEST_IDS`.
const OF_ONE_TRY: &[&str] = &[
    "deadline",
    "delivery_count",
    "delivery_tag",
    "now",
    "receipt_handle",
    "received_at",
    "redelivered",
    "retry_count",
];

/// Generates the warnings for the attribute `top` and those below it.
pub(crate) fn of_function(function: &Function, top: &Spec) -> TokenStream {
    let mut warnings = TokenStream::new();
    warnings.extend(top.all().filter_map(retry_with_wait));
    warnings.extend(
        top.all()
            .filter_map(|spec| callers_transaction(function, top, spec)),
    );

    for spec in top.all().filter(|spec| spec.is_idempotent()) {
        let krate = &spec.krate;
        warnings.extend(ignored_parameters(function, spec));
        warnings.extend(varying_parameters(function, spec));

        for (name, place) in [
            ("key_differs_in_each_call", fresh_value(&spec.keys)),
            (
                "key_has_a_request_id",
                request_id::in_keys(&spec.keys, function),
            ),
            ("first_key_may_vary", key_order::computed_list(&spec.keys)),
            (
                "key_is_unordered",
                key_order::unordered_parameter(&spec.keys, function),
            ),
            ("receiver_is_ignored", ignored_receiver(function, spec)),
            (
                "recovery_survives_rollback",
                unsaved_recovery(function, spec),
            ),
            ("every_error_is_definite", wildcard(spec)),
            ("settle_is_tiny", tiny_settle(spec)),
            ("failure_is_saved", returned_bool(function)),
            ("job_is_replayed", schedule_below(function, spec)),
        ] {
            warnings.extend(place.map(|place| warning(krate, name, place, &[])));
        }
    }

    warnings
}

/// Returns the place of a `#[scheduled]` below `spec`, if all runs of the job share one key.
fn schedule_below(function: &Function, spec: &Spec) -> Option<Span> {
    let schedule = function
        .attrs
        .iter()
        .find(|it| is_called(it, "scheduled"))?;

    // The key differs between runs if it uses the variable that `due = ..` declares.
    let tokens = flat(schedule.meta.require_list().ok()?.tokens.clone());
    let uses_due = tokens.windows(3).any(|tokens| match tokens {
        [TokenTree::Ident(name), _, TokenTree::Ident(variable)] => {
            name == "due" && spec.keys.mentions().contains(&variable.to_string())
        }
        _ => false,
    });
    (!uses_due).then(|| schedule.path().span())
}

/// Generates the warning `name` at `place`. An `#[allow]` in `attrs` can silence it.
pub(crate) fn warning(krate: &Path, name: &str, place: Span, attrs: &[Attribute]) -> TokenStream {
    let private = private(krate, place);
    let name = Ident::new(name, place);
    let kept = attrs
        .iter()
        .filter(|attr| attr.path().is_ident("allow") || attr.path().is_ident("cfg"));
    quote_spanned!(place=> #(#kept)* #private::#name();)
}

/// Warns about each parameter that is in neither the key nor the fingerprint.
///
/// For `#[distributed_lock]`, only numbers, strings and IDs trigger the warning. For `#[once]`, any
/// type does, because that attribute compares all parameters by default.
fn ignored_parameters(function: &Function, spec: &Spec) -> TokenStream {
    if compares_nothing(spec) {
        return TokenStream::new();
    }

    let mentions = spec.mentions();
    let mut warnings = TokenStream::new();
    for parameter in function.parameters() {
        let name = parameter.name.to_string();
        let is_stated = mentions.contains(&name) || spec.skipped.contains(&parameter.name);

        // A parameter that the body doesn't use can't change the result.
        let is_used = !name.starts_with('_');
        let is_plain = parameter.ty.as_ref().is_some_and(types::is_plain_value);

        if is_used && !is_stated && (is_plain || spec.kind == Kind::Once) {
            warnings.extend(warning(
                &spec.krate,
                "parameter_is_ignored",
                parameter.name.span(),
                &parameter.attrs,
            ));
        }
    }

    warnings
}

/// Returns whether the attribute has `fingerprint = ()`.
fn compares_nothing(spec: &Spec) -> bool {
    matches!(&spec.fingerprint, Some(Fingerprint::Expression(Expr::Tuple(unit))) if unit.elems.is_empty())
}

/// Returns the variables that the fingerprint uses.
fn compared(spec: &Spec) -> Mentions {
    Mentions::of(spec.fingerprint.iter().map(Fingerprint::tokens).collect())
}

/// Warns about each compared parameter whose name suggests that its value changes on a retry.
fn varying_parameters(function: &Function, spec: &Spec) -> TokenStream {
    let compared = compared(spec);
    let in_key = spec.keys.mentions();

    let mut warnings = TokenStream::new();
    for Binding { name, attrs, .. } in function.parameters() {
        let text = name.to_string();
        let bare = text.trim_start_matches('_');
        let varies = REQUEST_IDS.contains(&bare) || OF_ONE_TRY.contains(&bare);

        if varies && compared.contains(&text) && !in_key.contains(&text) {
            let note = "parameter_differs_in_a_retry";
            warnings.extend(warning(&spec.krate, note, name.span(), &attrs));
        }
    }

    warnings
}

/// Finds a `self` that `#[once]` doesn't compare, even though it may hold the request's data. We
/// suspect this if the method consumes `self` or the key uses it.
fn ignored_receiver(function: &Function, spec: &Spec) -> Option<Span> {
    let receiver = function.sig.receiver()?;
    let is_stated = compared(spec).contains("self") || compares_nothing(spec);
    let is_skipped = spec.skipped.iter().any(|name| name == "self");

    let is_shared = types::is_by_reference(receiver) || types::is_reference_counted(receiver);
    let may_be_request = !is_shared || spec.keys.mentions().contains("self");

    let is_ignored = spec.kind == Kind::Once && !is_stated && !is_skipped;
    (is_ignored && may_be_request).then_some(receiver.self_token.span)
}

/// Warns if the attribute has both `retry` and `wait`. A `wait` of zero turns waiting off, so it
/// doesn't conflict with `retry`.
fn retry_with_wait(spec: &Spec) -> Option<TokenStream> {
    let ((name, _), (_, wait)) = spec.option("retry").zip(spec.option("wait"))?;
    let is_zero = match wait {
        Value::Expression(Expr::Path(wait)) => wait.path.segments.last()?.ident == "ZERO",
        Value::Expression(Expr::Call(wait)) => {
            let function = wait.func.to_token_stream().to_string();
            function.contains("from_") && wait.args.to_token_stream().to_string() == "0"
        }
        wait => matches!(wait, Value::Millis(0)),
    };
    (!is_zero).then(|| warning(&spec.krate, "retry_overrides_wait", name.span(), &[]))
}

/// Warns if the function borrows a transaction, which commits only after the call has ended.
fn callers_transaction(function: &Function, top: &Spec, spec: &Spec) -> Option<TokenStream> {
    // With any attribute's `lease`, the function can tie its locks to the transaction, but a result
    // needs that of its own attribute. Permits limit the load, and don't protect data.
    let is_held = stack::can_hold(top, spec) && !spec.is_idempotent();
    if is_held || spec.lease.is_some() || spec.option("permits").is_some() {
        return None;
    }

    let (transaction, attrs) = params::typed(&function.sig)
        .find_map(|typed| Some((types::transaction(&typed.ty)?, &typed.attrs)))?;

    let (krate, place) = (&spec.krate, transaction.span());
    let name = if spec.is_idempotent() {
        "result_survives_rollback"
    } else {
        "lock_is_released_before_commit"
    };
    Some(warning(krate, name, place, attrs))
}

/// Finds a `recover` that uses the caller's transaction, but has no lease with which to save its
/// result there. An attribute without `lease` already has a warning.
fn unsaved_recovery(function: &Function, spec: &Spec) -> Option<Span> {
    let recover = spec.at_most_once.as_ref()?.recover.as_ref()?;
    let mentions = Mentions::of(recover.to_token_stream());
    let uses = |name: &Ident| mentions.contains(&name.to_string());

    let is_unsaved = uses(borrowed_transaction(function)?) && !uses(spec.lease.as_ref()?);
    is_unsaved.then(|| recover.span())
}

/// Finds a call such as `now()` in the keys.
fn fresh_value(keys: &Keys) -> Option<Span> {
    if let Keys::Expression(expr) = keys {
        return fresh_call(expr.to_token_stream());
    }

    keys.each().iter().find_map(|key| match key {
        Key::Expression(expr) => fresh_call(expr.to_token_stream()),
        // Use a call-site span. A placeholder's tokens are treated as generated code, where the
        // compiler may suppress the warning.
        Key::Template(pieces) => placeholders(pieces)
            .find_map(|placeholder| fresh_call(placeholder.expr.to_token_stream()))
            .map(|place| Span::call_site().located_at(place)),
    })
}

fn fresh_call(tokens: TokenStream) -> Option<Span> {
    let tokens: Vec<_> = tokens.into_iter().collect();
    let is_one_of = |name: &Ident, names: &[&str]| names.iter().any(|known| name == known);

    (0..tokens.len()).find_map(|start| match tokens.get(start..)? {
        [TokenTree::Group(group), ..] => fresh_call(group.stream()),
        [_, TokenTree::Group(_), _, TokenTree::Ident(method), ..]
            if is_one_of(method, ROUNDINGS) =>
        {
            None
        }
        [TokenTree::Ident(name), next, ..] if is_one_of(name, FRESH_VALUES) => {
            // Match `now()`, `nanoid!()` and `fastrand::u64(..)`, but not a variable or field with
            // the same name.
            let is_called = match next {
                TokenTree::Group(group) => group.delimiter() == Delimiter::Parenthesis,
                TokenTree::Punct(punct) => {
                    matches!(
                        (punct.as_char(), punct.spacing()),
                        (':', Spacing::Joint) | ('!', Spacing::Alone)
                    )
                }
                _ => false,
            };
            is_called.then(|| name.span())
        }
        _ => None,
    })
}

/// Finds `definite = _`.
fn wildcard(spec: &Spec) -> Option<Span> {
    let definite = spec.at_most_once.as_ref()?.definite.as_ref()?;
    (matches!(definite.pattern, Pat::Wild(_)) && definite.guard.is_none())
        .then(|| definite.pattern.span())
}

fn tiny_settle(spec: &Spec) -> Option<Span> {
    let (name, value) = spec.option("settle")?;
    matches!(value, Value::Millis(millis) if *millis < MIN_SETTLE_MILLIS).then(|| name.span())
}

fn returned_bool(function: &Function) -> Option<Span> {
    let returned = types::last_segment(types::bare(returning::output(&function.sig)?))?;
    (returned.ident == "bool").then(|| returned.ident.span())
}
