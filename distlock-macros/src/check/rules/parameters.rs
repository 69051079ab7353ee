//! Finds the parameters that describe the work, but aren't compared before a result is replayed.

use quote::ToTokens;
use syn::{GenericArgument, Type};

use super::{Subject, Violation};
use crate::kind::Kind;
use crate::parse::function::Binding;
use crate::syntax::mentions::Mentions;
use crate::syntax::naming::{self, has_word, last_word_is};
use crate::syntax::types;
use crate::syntax::usage::{self, Use};

/// The extractors of axum and actix-web that hold what the client has sent.
const FROM_CLIENT: &[&str] = &["Form", "Json", "Path", "Query"];

/// The extractors that hold the same value in every request.
const FROM_SERVER: &[&str] = &["Data", "State"];

/// The last words of types such as `RefundRequest`.
const REQUESTS: &[&str] = &["cmd", "command", "dto", "form", "input", "req", "request"];

/// The first words of types such as `NewOrder`.
const CHANGES: &[&str] = &["create", "new", "update"];

/// Words of types such as `HttpRequest` and `PullRequest`, which only sound like a client's input.
const OTHER_REQUESTS: &[&str] = &["http", "merge", "pull", "service"];

/// An event's ID determines its content, and a redelivery may differ in its metadata.
const EVENTS: &[&str] = &["event", "notification", "webhook"];

/// The last words of types such as `Money`, `NaiveDate` and `LineItem`.
const VALUES: &[&str] = &[
    "address", "amount", "bool", "cents", "char", "currency", "date", "email", "iban", "item",
    "line", "money", "price", "quantity", "sku", "ulid",
];

/// Types and traits that hold a value if their type argument is one.
const CONTAINERS: &[&str] = &[
    "Arc", "AsRef", "BTreeSet", "Box", "Cow", "HashSet", "Into", "Option", "Rc", "Vec", "VecDeque",
];

/// Parameters that don't change what work is done.
const INCIDENTAL: &[&str] = &[
    "api_key",
    "api_url",
    "attempt",
    "base_url",
    "database_url",
    "debug",
    "is_retry",
    "quiet",
    "timeout_ms",
    "timeout_secs",
    "user_agent",
    "verbose",
];

/// Finds each parameter that is in neither the key nor the fingerprint, and each request of which
/// the key has only a part.
pub(super) fn ignored(subject: Subject<'_>) -> Vec<Violation> {
    let Subject { function, spec, .. } = subject;
    if spec.compares_nothing() {
        return Vec::new();
    }

    let stated = stated(subject);
    let mut violations = Vec::new();
    for parameter in function.parameters() {
        let name = parameter.name.to_string();
        if name.starts_with('_') || spec.skipped.contains(&parameter.name) {
            continue;
        }

        let value = if stated.contains(&name) {
            ignored_field(subject, &parameter).map(|field| format!("{name}.{field}"))
        } else {
            describes_work(&parameter, spec.kind).then(|| name.clone())
        };
        let Some(value) = value else { continue };

        let fix = match spec.fingerprint {
            Some(_) => format!("Add `{name}` to `fingerprint`"),
            None => format!("Add `fingerprint = {name}`, or a tuple if there are several values"),
        };
        let message = format!(
            "`{value}` is in neither the key nor the fingerprint, so a call with a different value \
             would receive the first call's result. {fix}. If the function is already deployed, \
             retries of earlier calls then fail with `DifferentRequest` until their results \
             expire. If `{name}` doesn't affect what work is done, add it to `skip(..)`. If that \
             is true of all such parameters"
        );
        violations
            .push(Violation::at(parameter.name.span(), message).only_if(parameter.conditions));
    }

    violations
}

/// Returns the variables that the attribute compares, or that configure any of the function's locks.
fn stated(subject: Subject<'_>) -> Mentions {
    let mut stated = subject.spec.mentions();
    for spec in subject.top.all() {
        stated.extend(spec.settings());
    }

    // A fallback value has no effect on the work, unless the body uses it too.
    let fallbacks = subject.top.all().map(|spec| spec.or_else.to_token_stream());
    let fallbacks = Mentions::of(fallbacks.collect());
    for Binding { name, .. } in subject.function.parameters() {
        let text = name.to_string();
        let body = || Mentions::of(subject.function.body.clone());
        if fallbacks.contains(&text) && !body().contains(&text) {
            stated.add(name.to_token_stream());
        }
    }

    stated
}

/// Returns a field of a request that the body reads, if the key has only other fields of it.
fn ignored_field(subject: Subject<'_>, parameter: &Binding) -> Option<String> {
    let name = parameter.name.to_string();
    if !is_request(parameter) || subject.spec.compared().contains(&name) {
        return None;
    }

    // A key that uses the whole request, or calls one of its methods, may contain every field.
    let in_key = usage::of(&name, subject.spec.keys.tokens());
    let in_key: Vec<_> = in_key.iter().map(Use::field).collect::<Option<_>>()?;
    if in_key.is_empty() {
        return None;
    }

    let in_body = usage::of(&name, subject.function.body.clone());
    let mut fields = in_body.iter().filter_map(Use::field);
    let found = fields.find(|field| !in_key.contains(field) && !naming::is_of_one_try(field))?;
    Some(found.to_owned())
}

/// Guesses whether a parameter describes the work, and isn't a means of doing it, such as a pool.
fn describes_work(parameter: &Binding, kind: Kind) -> bool {
    let name = parameter.name.to_string();
    let is_incidental = naming::is_of_one_try(&name) || INCIDENTAL.contains(&name.as_str());
    if is_incidental || is_extractor(&parameter.declared, FROM_SERVER) {
        return false;
    }

    let ty = parameter.ty.as_ref();
    if ty.is_some_and(is_value) || is_request(parameter) {
        return true;
    }

    // `#[once]` compares all parameters by default, so its users expect that of any other type too.
    !ty.is_some_and(is_handle) && (kind == Kind::Once || naming::is_amount(&name))
}

/// Guesses whether a parameter holds what a client has asked for.
fn is_request(parameter: &Binding) -> bool {
    let names = wrapped_names(&parameter.declared);
    let is_event = has_word(&parameter.name.to_string(), EVENTS)
        || names.iter().any(|name| has_word(name, EVENTS));

    let is_sent = is_extractor(&parameter.declared, FROM_CLIENT);
    !is_event && (is_sent || names.iter().any(|name| is_request_type(name)))
}

/// Returns the name of a type, and the names of the types that it merely wraps. For example,
/// `Json<Order>` holds an order, but `Sender<Order>` doesn't.
fn wrapped_names(ty: &Type) -> Vec<String> {
    let ty = types::bare(ty);
    if let Type::Reference(reference) = ty {
        let is_output = reference.mutability.is_some();
        return if is_output {
            Vec::new()
        } else {
            wrapped_names(&reference.elem)
        };
    }

    let mut names = Vec::from_iter(type_name(ty));
    if let Some(last) = types::last_segment(ty)
        && [FROM_CLIENT, CONTAINERS, &["Request"]]
            .concat()
            .iter()
            .any(|it| last.ident == it)
        && let Some(GenericArgument::Type(inner)) = types::arguments(last).last()
    {
        names.extend(wrapped_names(inner));
    }

    names
}

fn is_request_type(name: &str) -> bool {
    let words = naming::words(name);
    let [first, .., last] = words.as_slice() else {
        return false;
    };

    // A longer name, such as `CreateOrderUseCase`, may be that of a service.
    let is_change = words.len() == 2 && CHANGES.contains(&first.as_str());
    let is_named = is_change || REQUESTS.contains(&last.as_str());
    is_named && !has_word(name, OTHER_REQUESTS) && !naming::is_handle(name)
}

fn is_extractor(ty: &Type, extractors: &[&str]) -> bool {
    types::last_segment(types::bare(ty)).is_some_and(|last| {
        !last.arguments.is_none() && extractors.iter().any(|name| last.ident == name)
    })
}

/// Guesses whether a type is a number, a string, an ID or a similar value, or a list of them.
fn is_value(ty: &Type) -> bool {
    // Bytes are usually the payload of a message, which its ID determines.
    let is_element = |ty: &Type| is_value(ty) && type_name(ty).is_none_or(|name| name != "u8");

    match types::bare(ty) {
        ty if types::is_plain_value(ty) => true,
        Type::Reference(reference) => reference.mutability.is_none() && is_value(&reference.elem),
        Type::Slice(slice) => is_element(&slice.elem),
        Type::Array(array) => is_element(&array.elem),
        Type::Tuple(tuple) => tuple.elems.iter().any(is_value),
        ty => types::last_segment(ty)
            .into_iter()
            .chain(types::traits(ty))
            .any(|last| {
                let name = last.ident.to_string();
                if !CONTAINERS.contains(&name.as_str()) {
                    let is_named = last_word_is(&name, VALUES) && !name.starts_with("Atomic");
                    return is_named || name.starts_with("NonZero");
                }

                types::arguments(last)
                    .any(|argument| matches!(argument, GenericArgument::Type(ty) if is_element(ty)))
            }),
    }
}

/// Guesses whether a type is a connection, a service, shared state or an output.
fn is_handle(ty: &Type) -> bool {
    let is_handle = |part: &Type| match part {
        Type::Reference(reference) => reference.mutability.is_some(),
        Type::TraitObject(_) => true,
        part => {
            type_name(part).is_some_and(|it| naming::is_handle(&it) || it.starts_with("Atomic"))
        }
    };
    types::parts(ty).iter().any(is_handle)
}

fn type_name(ty: &Type) -> Option<String> {
    Some(types::last_segment(ty)?.ident.to_string())
}
