//! Validates the arguments and builds a [`Spec`].
//!
//! Literals are checked here. Other expressions are left to the compiler.

pub(crate) mod once;
pub(crate) mod key;
mod unfilled;
mod varying;
pub(crate) mod options;
pub(crate) mod fingerprint;
pub(crate) mod parameters;
pub(crate) mod at_most_once;
pub(crate) mod blocking;
pub(crate) mod detach;
mod borrowing;
pub(crate) mod rules;

use quote::ToTokens;
use syn::{Expr, Ident, Lit, Path, parse_quote};

use self::at_most_once::AtMostOnce;
use self::fingerprint::Fingerprint;
use self::key::Keys;
use self::options::Value;
use crate::errors::Errors;
use crate::kind::Kind;
use crate::parse::args::Args;
use crate::parse::duration::millis;
use crate::parse::function::Function;
use crate::parse::literal::Literal;
use crate::parse::names::example;
use crate::parse::words::{MODE, ON_DROP, ON_LOST, RELEASE, Word};
use crate::syntax::mentions::Mentions;
use crate::syntax::{returning, types};

/// The options that take a literal or an expression, in the order in which they are set.
const OPTIONS: &[&str] = &[
    "ttl",
    "retry",
    "backoff",
    "wait",
    "watchdog",
    "min_hold",
    "max_hold",
    "idempotent",
    "settle",
    "keep_doubt",
    "permits",
    "reentrant",
];

/// The validated arguments of one attribute.
pub(crate) struct Spec {
    pub(crate) kind: Kind,
    /// The path of the `distlock` crate.
    pub(crate) krate: Path,
    pub(crate) keys: Keys,
    pub(crate) manager: Option<Expr>,
    /// The options that are given, each with the name of its setter.
    pub(crate) options: Vec<(Ident, Value)>,
    /// The variable to which the body's lease is bound.
    pub(crate) lease: Option<Ident>,
    /// The variable to which the body's fencing token is bound.
    pub(crate) fencing_token: Option<Ident>,
    pub(crate) or_else: Option<Expr>,
    /// The name of the saved result.
    pub(crate) name: Option<Expr>,
    pub(crate) fingerprint: Option<Fingerprint>,
    /// The parameters that are left out of the fingerprint on purpose.
    pub(crate) skipped: Vec<Ident>,
    /// The rules that `allow(..)` confirms.
    pub(crate) allowed: Vec<Ident>,
    /// The confirmations of rules that don't apply. The top spec has those of all attributes.
    pub(crate) needlessly_allowed: Vec<Ident>,
    pub(crate) at_most_once: Option<AtMostOnce>,
    /// The `on_drop` token of `on_drop = finish`, if present. Errors about the option point to it.
    pub(crate) finish_on_drop: Option<Ident>,
    /// Whether `on_drop` is set, to either value.
    pub(crate) has_on_drop: bool,
    /// Whether the function borrows, and therefore relies on an enclosing future to finish the call
    /// if its caller is dropped.
    pub(crate) relies_on_caller: bool,
    /// The specs of any other lock attributes below this one, outermost first. Only the top spec
    /// has any.
    pub(crate) lower: Vec<Spec>,
}

impl Spec {
    /// Returns this spec and the lower ones, outermost first.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Spec> {
        [self].into_iter().chain(&self.lower)
    }

    /// Returns the names that are used to build the call, before the body runs.
    pub(crate) fn mentions(&self) -> Mentions {
        let mut mentions = self.settings();
        mentions.add(self.name.to_token_stream());
        mentions.extend(self.compared());
        mentions.extend(self.keys.mentions());
        mentions
    }

    /// Returns the names that select the lock manager or set an option.
    fn settings(&self) -> Mentions {
        let mut mentions = Mentions::of(self.manager.to_token_stream());
        for (_, value) in &self.options {
            if let Value::Expression(expr) = value {
                mentions.add(expr.to_token_stream());
            }
        }
        mentions
    }

    /// Returns the names that the fingerprint uses.
    pub(crate) fn compared(&self) -> Mentions {
        Mentions::of(self.fingerprint.iter().map(Fingerprint::tokens).collect())
    }

    /// Returns whether the function can pass a lease to `postgres::hold` that covers the lock of
    /// `spec`, which is this attribute or a lower one.
    pub(crate) fn can_hold(&self, spec: &Spec) -> bool {
        let has_lease = |spec: &Spec| spec.lease.is_some();
        has_lease(spec) || spec.option("permits").is_none() && self.all().any(has_lease)
    }

    /// Returns the name and the value of an option, if it is given.
    pub(crate) fn option(&self, wanted: &str) -> Option<&(Ident, Value)> {
        self.options.iter().find(|(name, _)| name == wanted)
    }

    /// Returns whether the function's result is saved.
    pub(crate) fn is_idempotent(&self) -> bool {
        is_idempotent(&self.options)
    }

    /// Returns the names that our arguments use, or that another attribute may use. The compiler
    /// must not report these parameters as unused.
    pub(crate) fn used(&self, function: &Function) -> Mentions {
        let mut used = Mentions::of(function.used_by_others());
        for spec in self.all() {
            used.extend(spec.mentions());
            used.add(spec.or_else.to_token_stream());
            if let Some(options) = &spec.at_most_once {
                used.add(options.recover.to_token_stream());
            }
        }
        used
    }
}

/// Validates the arguments of one attribute, and adds all of its mistakes to `errors`.
///
/// Returns `None` if a mistake hides what the attribute means. An invalid value of an option such
/// as `ttl` doesn't, so that the caller can continue to look for other mistakes.
pub(crate) fn check(
    mut args: Args,
    function: &Function,
    kind: Kind,
    errors: &mut Errors,
) -> Option<Spec> {
    // Check first whether the user wrote `name` instead of `key`, so that `key::check` doesn't also
    // report the key as missing.
    name_in_place_of_key(&mut args);
    let keys = key::check(&mut args, function);

    sharing(&mut args);
    saving(&mut args);
    let at_most_once = at_most_once::check(&mut args);

    let earlier = args.errors.count();
    let mut options = options::check(&mut args, OPTIONS);
    let invalid_values = args.errors.count() - earlier;

    for words in [ON_LOST, RELEASE, MODE] {
        if let Some(word) = args.checked(words.option, |_, value| words.parse(value))
            && let Some(name) = args.name(words.option)
        {
            options.push((name, Value::Word(word)));
        }
    }
    options::contradictions(&options, &mut args.errors);
    if is_idempotent(&options) {
        saved_reference(function, &mut args.errors);
    }

    let spec = Spec {
        kind,
        krate: args
            .checked("crate", krate)
            .unwrap_or_else(|| parse_quote!(::distlock)),
        // `keys` is `None` only after an error, and then the spec is discarded.
        keys: keys.unwrap_or_default(),
        manager: args.checked("manager", expression),
        options,
        lease: binding(&mut args, "lease", function),
        fencing_token: binding(&mut args, "fencing_token", function),
        or_else: args.checked("or_else", closure),
        name: args.checked("name", result_name),
        fingerprint: args
            .checked("fingerprint", expression)
            .map(Fingerprint::Expression),
        skipped: fingerprint::skipped(&mut args, function),
        allowed: rules::allowed(&mut args),
        needlessly_allowed: Vec::new(),
        at_most_once,
        finish_on_drop: match args.checked("on_drop", |_, value| ON_DROP.parse(value)) {
            Some(Word::Finish) => args.name("on_drop"),
            _ => None,
        },
        has_on_drop: args.is_present("on_drop"),
        relies_on_caller: false,
        lower: Vec::new(),
    };

    let is_known = |name| args.is_present(name) == spec.option(name).is_some();
    let is_understood = args.errors.count() == invalid_values
        && ["idempotent", "permits", "min_hold", "backoff"]
            .into_iter()
            .all(is_known);

    errors.append(args.errors);
    is_understood.then_some(spec)
}

fn saved_reference(function: &Function, errors: &mut Errors) {
    if let Some(reference) = returning::output(&function.sig).and_then(types::saved_reference) {
        errors.at(
            &reference,
            "an idempotent function can't return a reference, because its result has to be saved; \
             return an owned value",
        );
    }
}

/// Rejects the options that conflict with a shared lock. A conflict is reported even if a value is
/// also invalid, so that the user sees both errors at once.
fn sharing(args: &mut Args) {
    let mode = args.value("mode");
    if mode.is_some() {
        args.reject(
            "permits",
            "`mode` and `permits` can't be combined; use `mode = read` to allow any number of \
             concurrent readers, or `permits = 5` to allow up to five concurrent calls",
        );
    }

    let shared_by = match (mode, args.name("permits")) {
        (_, Some(_)) => "permits",
        (Some(mode), _) if MODE.parse(&mode) == Ok(Word::Read) => "mode = read",
        _ => return,
    };

    let advice = options::conflict_advice(shared_by, shared_by == "permits");
    for name in ["fencing_token", "idempotent"] {
        let message = format!(
            "`{name}` can't be combined with `{shared_by}`, which lets several calls hold the \
             lock at the same time; {advice}"
        );
        args.reject(name, message);
    }
}

fn is_idempotent(options: &[(Ident, Value)]) -> bool {
    options.iter().any(|(name, _)| name == "idempotent")
}

/// Checks that the `idempotent` argument has its Cargo feature enabled, and that `name`,
/// `fingerprint` and `skip` are only used together with `idempotent`.
fn saving(args: &mut Args) {
    if !cfg!(feature = "idempotent") {
        args.reject(
            "idempotent",
            "`idempotent` requires distlock's `idempotent` feature, a default feature that is \
             disabled in this build; enable it in Cargo.toml",
        );
    }

    if !args.is_present("idempotent") {
        for name in ["name", "fingerprint", "skip"] {
            args.reject(
                name,
                format!(
                    "`{name}` only applies to functions that save their result; remove `{name}`, \
                     or add `idempotent = \"24h\"` if later calls with the same key should return \
                     the first call's result instead of running"
                ),
            );
        }
    }
}

/// Suggests `key` if the user wrote `name` and no key, because other libraries call the key `name`.
/// Suppresses the other errors that this mistake would cause.
fn name_in_place_of_key(args: &mut Args) {
    if args.name("name").is_some() && !args.is_present("key") && !args.is_present("keys") {
        args.reject(
            "name",
            "`name` identifies a saved result, not the lock; did you mean `key`?",
        );

        args.invalidate("name");
        args.invalidate("key");
    }
}

/// Checks the value of `name`.
fn result_name(_: &str, value: &Expr) -> Result<Expr, String> {
    let is_name = |text: String| !text.trim().is_empty() && text.len() <= 1_024;
    if Literal::of(value).is_none_or(|literal| literal.text().is_some_and(is_name)) {
        return Ok(value.clone());
    }
    Err(
        "`name` must be a non-blank string of at most 1,024 bytes, as in `name = \"pay\"`"
            .to_owned(),
    )
}

/// Checks a value that must be a closure.
fn closure(name: &str, value: &Expr) -> Result<Expr, String> {
    if matches!(value, Expr::Path(path) if path.path.is_ident("None")) {
        return Err(format!(
            "`{name}` takes a closure; write `{name} = |_| None`"
        ));
    }
    expression(name, value)
}

/// Checks a value that can be any expression but a literal.
fn expression(name: &str, value: &Expr) -> Result<Expr, String> {
    if Literal::of(value).is_some() {
        return Err(format!(
            "`{name}` can't be a literal; use an expression, as in `{name} = {}`",
            example(name)
        ));
    }
    Ok(value.clone())
}

fn krate(_: &str, value: &Expr) -> Result<Path, String> {
    match value {
        Expr::Path(path) if path.qself.is_none() => Ok(path.path.clone()),
        _ => Err("`crate` takes a path without quotes, as in `crate = my::distlock`".to_owned()),
    }
}

/// Checks an argument that declares a variable for the body, such as `lease = lease`, and returns
/// the variable.
pub(crate) fn binding(args: &mut Args, name: &str, function: &Function) -> Option<Ident> {
    let value = args.value(name)?;
    let ident = match &value {
        Expr::Path(path) => path.path.get_ident().filter(|ident| is_name(ident)),
        _ => None,
    };
    let text = match Literal::of(&value).map(|literal| literal.lit) {
        Some(Lit::Str(text)) => Some(text.value()),
        _ => None,
    };

    let message = match (ident, text) {
        (Some(ident), _) if function.names().contains(&ident.to_string()) => {
            format!(
                "a variable named `{ident}` would shadow the parameter `{ident}`; choose a \
                 different name"
            )
        }
        (Some(ident), _)
            if function.shape.returns_future()
                && !returning::can_use_lease(&function.body, ident) =>
        {
            format!(
                "in a function that returns a future, `{ident}` is only available inside `async` \
                 blocks; move the code that uses `{ident}` into an `async move {{ .. }}` block"
            )
        }
        (Some(ident), _) => return Some(ident.clone()),
        (None, Some(text)) if name != "due" && millis(&text).is_ok() => format!(
            "`{name}` expects a variable name; to set the duration of the lease, write \
             `ttl = \"{text}\"`"
        ),
        (None, Some(text)) if syn::parse_str::<Ident>(&text).is_ok() => {
            format!("`{name}` expects a variable name without quotes; write `{name} = {text}`")
        }
        (None, _) => format!("`{name}` expects a variable name, as in `{name} = {name}`"),
    };

    args.errors.at(&value, message);
    None
}

/// Rejects a return type such as `JoinHandle`, whose work would continue after the lock is
/// released.
pub(crate) fn returned(function: &Function, errors: &mut Errors) {
    if let Some(work) = returning::output(&function.sig).and_then(types::unfinished_work) {
        let message = format!(
            "the returned `{work}` would do its work after the lock is released; finish the work \
             inside this function, or lock the function that does the work"
        );
        errors.at(&work, message);
    }
}

/// Rejects two arguments that declare the same variable, because one would shadow the other.
pub(crate) fn bindings<'a>(
    specs: impl Iterator<Item = &'a Spec>,
    due: Option<&Ident>,
    errors: &mut Errors,
) {
    let mut seen = Vec::from_iter(due);
    for bound in specs.flat_map(|spec| spec.lease.iter().chain(&spec.fencing_token)) {
        if seen.contains(&bound) {
            let message = format!(
                "another argument already declares a variable named `{bound}`; choose a different \
                 name"
            );
            errors.at(bound, message);
        }
        seen.push(bound);
    }
}

/// Returns whether `ident` is a valid variable name. Keywords such as `self` also parse as a path,
/// so they have to be excluded here.
fn is_name(ident: &Ident) -> bool {
    ["self", "Self", "super", "crate"]
        .iter()
        .all(|keyword| ident != keyword)
}
