//! Checks the `key` and `keys` arguments.
//!
//! A key is either a template, whose placeholders must name parameters, or an arbitrary expression.

use proc_macro2::{Span, TokenStream};
use quote::{ToTokens, quote};
use syn::{Expr, ExprArray, Type};

use crate::check::unfilled;
use crate::check::varying::Varying;
use crate::errors::Errors;
use crate::parse::args::Args;
use crate::parse::function::Function;
use crate::parse::literal::Literal;
use crate::parse::names::example;
use crate::parse::suggest;
use crate::parse::template::{self, Piece, Placeholder, placeholders};
use crate::syntax::mentions::Mentions;
use crate::syntax::types;

/// The maximum length of a key. Only the literal parts of a template can be checked here.
const MAX_KEY_BYTES: usize = 1024;

/// One key, as it is written in the attribute.
pub(crate) enum Key {
    Template(Vec<Piece>),
    Expression(Expr),
}

/// The keys that a call locks.
pub(crate) enum Keys {
    One(Key),
    /// `keys = ["..", ..]`
    Listed(Vec<Key>),
    /// `keys = expression`
    Expression(Expr),
}

impl Default for Keys {
    fn default() -> Self {
        Self::Listed(Vec::new())
    }
}

impl Keys {
    /// Returns the variables that the keys use.
    pub(crate) fn mentions(&self) -> Mentions {
        let mut mentions = Mentions::default();
        if let Keys::Expression(keys) = self {
            mentions.add(keys.to_token_stream());
        }

        for value in self.values() {
            mentions.add(value.to_token_stream());
        }
        mentions
    }

    /// Returns the code that computes the keys.
    pub(crate) fn tokens(&self) -> TokenStream {
        if let Keys::Expression(keys) = self {
            return keys.to_token_stream();
        }

        let values = self.values();
        quote!(#(#values),*)
    }

    /// Returns the expressions and placeholders of the individually written keys.
    pub(crate) fn values(&self) -> Vec<&Expr> {
        let mut values = Vec::new();
        for key in self.each() {
            match key {
                Key::Expression(expr) => values.push(expr),
                Key::Template(pieces) => values.extend(placeholders(pieces).map(|it| &it.expr)),
            }
        }
        values
    }

    /// Returns the individually written keys, or an empty slice for `keys = expression`.
    pub(crate) fn each(&self) -> &[Key] {
        match self {
            Self::One(key) => std::slice::from_ref(key),
            Self::Listed(keys) => keys,
            Self::Expression(_) => &[],
        }
    }
}

/// Checks that exactly one of `key` and `keys` is given, and checks its value. Returns `None` only
/// after an error.
pub(crate) fn check(args: &mut Args, function: &Function) -> Option<Keys> {
    if !args.is_present("key") && !args.is_present("keys") {
        let example = example("key");
        args.errors.missing(format!(
            "`key` is missing; specify what to lock, as in `key = {example}`"
        ));
    }

    match (args.value("key"), args.value("keys")) {
        (Some(_), Some(_)) => {
            args.reject(
                "keys",
                "`key` and `keys` can't be combined; list all of the keys in `keys`",
            );
            None
        }
        (Some(key), None) => check_one("key", 0, key, args, function).map(Keys::One),
        (None, keys) => check_all(keys?, args, function),
    }
}

/// Checks the value of `keys`.
fn check_all(keys: Expr, args: &mut Args, function: &Function) -> Option<Keys> {
    match keys {
        Expr::Array(list) if list.elems.is_empty() => {
            args.errors.at(
                &list,
                "`keys` is empty; list the keys to lock, as in \
                 `keys = [\"account:<from>\", \"account:<to>\"]`",
            );
            None
        }
        Expr::Array(list) => {
            repeated(&list, &mut args.errors);
            // Continue after an invalid key, so that all errors are reported.
            let check = |(index, key)| check_one("keys", index, key, args, function);
            Some(Keys::Listed(
                list.elems
                    .into_iter()
                    .enumerate()
                    .filter_map(check)
                    .collect(),
            ))
        }
        keys if Literal::of(&keys).is_some() => {
            args.errors.at(
                &keys,
                "`keys` takes a list, as in `keys = [\"account:<from>\", \"account:<to>\"]`",
            );
            None
        }
        keys => {
            check_expression(&keys, args.is_present("idempotent"), args, function);
            Some(Keys::Expression(keys))
        }
    }
}

/// Rejects a key that is listed twice. The user most likely copied it and forgot to change the
/// parameter.
fn repeated(keys: &ExprArray, errors: &mut Errors) {
    let mut seen = Vec::new();
    for key in &keys.elems {
        let text = key.to_token_stream().to_string();
        if seen.contains(&text) {
            errors.at(
                key,
                "this key appears more than once in `keys`; check that each key uses the right \
                 parameter",
            );
        }
        seen.push(text);
    }
}

/// Checks an expression given for `key` or `keys`. It must not contain a template, and must vary
/// between calls unless `global` is set.
fn check_expression(key: &Expr, has_result: bool, args: &mut Args, function: &Function) {
    let unfilled = unfilled::check(key, function, &mut args.errors);

    // Skip this check after reporting an unfilled template. That mistake can make the key look
    // constant, which would cause a second error.
    if !args.allows_constant_key()
        && !unfilled
        && let Some(error) = Varying::of(key, function).error(function, has_result)
    {
        args.errors.at(key, error);
    }
}

/// Checks one key of the argument `name`, which is `key` or `keys`.
///
/// With `key`, a template that varies between calls can't be combined with `global`. With `keys`,
/// the list may mix constant and varying keys.
fn check_one(
    name: &str,
    index: usize,
    key: Expr,
    args: &mut Args,
    function: &Function,
) -> Option<Key> {
    // A result is saved under the first key.
    let has_result = index == 0 && args.is_present("idempotent");
    let Some(literal) = Literal::of(&key) else {
        check_expression(&key, has_result, args, function);
        return Some(Key::Expression(key));
    };

    let Some(text) = literal.string() else {
        let message = format!(
            "`{name}` only accepts string templates, such as `\"order:<id>\"`, and non-literal \
             expressions"
        );
        args.errors.at(&key, message);
        return None;
    };

    let (pieces, mut problems) = template::parse(&text.value(), text.span());
    if problems.is_empty()
        && let Some(problem) = too_long_or_empty(&pieces)
    {
        problems.push(problem);
    }

    let unknown: Vec<_> = placeholders(&pieces)
        .flat_map(|placeholder| unknown_names(placeholder, function))
        .collect();

    // Skip this check if a placeholder is invalid. That mistake is reported separately, and can
    // make the key look constant.
    if problems.is_empty() && unknown.is_empty() && !args.allows_constant_key() {
        let varying = placeholders(&pieces)
            .map(|placeholder| Varying::of(&placeholder.expr, function))
            .max()
            .unwrap_or(Varying::Never);
        if let Some(problem) = varying.error(function, has_result) {
            problems.push(problem);
        }
    }

    for problem in problems.into_iter().chain(unknown) {
        args.errors.at(text, problem);
    }

    let by_call =
        |placeholder: &&Placeholder| Varying::of(&placeholder.expr, function) == Varying::ByCall;
    if name == "key"
        && let Some(global) = args.name("global")
        && let Some(Placeholder { shown, .. }) = placeholders(&pieces).find(by_call)
    {
        let message = format!(
            "`global` means that all calls share one lock, but the key contains the placeholder \
             `{shown}`; remove `global`, which isn't needed to share a lock between processes"
        );
        args.errors.at(&global, message);
    }

    Some(Key::Template(resolved(
        pieces,
        args.name(name)?.span(),
        function,
    )))
}

/// Makes the names in the placeholders refer to the function's parameters, regardless of hygiene.
fn resolved(mut pieces: Vec<Piece>, place: Span, function: &Function) -> Vec<Piece> {
    for piece in &mut pieces {
        if let Piece::Placeholder(placeholder) = piece
            && let Ok(expr) =
                syn::parse2(function.resolve(placeholder.expr.to_token_stream(), place))
        {
            placeholder.expr = expr;
        }
    }
    pieces
}

fn too_long_or_empty(pieces: &[Piece]) -> Option<String> {
    let fixed = pieces.iter().map(|piece| match piece {
        Piece::Literal(text) => text.len(),
        Piece::Placeholder(_) => 0,
    });
    let fixed: usize = fixed.sum();

    if pieces.is_empty() {
        Some("the key is empty; specify what to lock, as in `key = \"order:<id>\"`".to_owned())
    } else if fixed > MAX_KEY_BYTES {
        Some(format!(
            "the key is too long: it is {fixed} bytes, but the limit is {MAX_KEY_BYTES}"
        ))
    } else {
        None
    }
}

/// Returns an error message for each variable in the placeholder that isn't a parameter or is
/// ambiguous.
fn unknown_names(placeholder: &Placeholder, function: &Function) -> Vec<String> {
    let shown = &placeholder.shown;
    let names = function.names();
    let variables = placeholder.variables();

    let unknown = variables.iter().filter(|name| match name.as_str() {
        "self" => function.sig.receiver().is_none(),
        name => !names.iter().any(|known| known == name) && !function.has_generic(name),
    });

    let ambiguous = variables.iter().filter(|name| function.is_ambiguous(name));
    let ambiguous = ambiguous.map(|name| {
        format!(
            "the placeholder `{shown}` is ambiguous, because a macro generated a second parameter \
             named `{name}`; rename one of the parameters"
        )
    });

    unknown
        .map(|name| unknown_name(name, shown, function))
        .chain(ambiguous)
        .collect()
}

fn unknown_name(name: &str, shown: &str, function: &Function) -> String {
    if name == "self" {
        return format!(
            "the key placeholder `{shown}` uses `self`, but this function has no `self` parameter"
        );
    }

    let names = function.names();
    let guess = suggest::nearest(name, names.iter().map(String::as_str))
        .map(|meant| format!("; did you mean `{meant}`?"))
        .or_else(|| {
            let field = format!("{}.{name}", possible_struct(function)?);
            Some(format!(
                "; if you meant a field, write `{}`",
                shown.replacen(name, &field, 1)
            ))
        })
        .unwrap_or_default();
    format!(
        "unknown parameter `{name}` in the key placeholder `{shown}` ({}){guess}",
        known(&names)
    )
}

/// Guesses which parameter an unknown name might be a field of.
///
/// Picks the last parameter that may have fields, because handles such as pools and clients usually
/// come before the request. Falls back to `self`.
fn possible_struct(function: &Function) -> Option<String> {
    let parameters = function.parameters();
    let may_have_fields = |ty: &Type| !types::is_plain_value(ty) && !types::is_displayed_whole(ty);
    let parameter = parameters
        .iter()
        .rfind(|parameter| parameter.ty.as_ref().is_none_or(may_have_fields));

    let receiver = function.sig.receiver().map(|_| "self".to_owned());
    parameter.map(|found| found.name.to_string()).or(receiver)
}

/// Lists the parameters for an error message.
pub(crate) fn known(names: &[String]) -> String {
    let list: Vec<String> = names.iter().map(|name| format!("`{name}`")).collect();
    match list.as_slice() {
        [] => "the function has no named parameters".to_owned(),
        [name] => format!("the only parameter is {name}"),
        names => format!("the parameters are {}", names.join(", ")),
    }
}
