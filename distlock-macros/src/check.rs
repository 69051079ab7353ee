//! Judges the arguments: what is a literal is checked here, what is an expression is left to the compiler.

use quote::ToTokens;
use syn::{Error, Expr, Ident, Lit, Path, parse_quote};

use crate::args::{Args, Given, Slot};
use crate::at_most_once::{self, AtMostOnce};
use crate::duration::millis;
use crate::function::Function;
use crate::key::{self, Key, Keys};
use crate::literal::Literal;
use crate::mentions::Mentions;
use crate::mistakes::Mistakes;
use crate::names::example;
use crate::options::{self, Value, option};
use crate::returning;
use crate::template::placeholders;
use crate::types;
use crate::words::{self, Word};

/// What the attribute says, checked.
pub(crate) struct Spec {
    pub(crate) krate: Path,
    pub(crate) keys: Keys,
    pub(crate) manager: Option<Expr>,
    /// The options that are given, each under the name of its method.
    pub(crate) options: Vec<(Ident, Value)>,
    pub(crate) lease: Option<Ident>,
    pub(crate) fencing_token: Option<Ident>,
    pub(crate) or_else: Option<Expr>,
    pub(crate) name: Option<Expr>,
    pub(crate) fingerprint: Option<Expr>,
    pub(crate) at_most_once: Option<AtMostOnce>,
    /// The name `on_drop`, if its value is `finish`.
    pub(crate) finish_on_drop: Option<Ident>,
}

impl Spec {
    /// The names that are used before the body runs.
    pub(crate) fn mentions(&self) -> Mentions {
        let mut mentions = Mentions::default();
        mentions.add(self.manager.to_token_stream());
        mentions.add(self.name.to_token_stream());
        mentions.add(self.fingerprint.to_token_stream());
        if let Keys::Expression(keys) = &self.keys {
            mentions.add(keys.to_token_stream());
        }
        for key in self.keys.each() {
            match key {
                Key::Expression(expr) => mentions.add(expr.to_token_stream()),
                Key::Template(pieces) => {
                    placeholders(pieces).for_each(|placeholder| mentions.add(placeholder.expr.to_token_stream()));
                }
            }
        }
        for (_, value) in &self.options {
            if let Value::Expression(expr) = value {
                mentions.add(expr.to_token_stream());
            }
        }
        mentions
    }

    /// Whether the function's result is saved.
    pub(crate) fn is_idempotent(&self) -> bool {
        is_idempotent(&self.options)
    }

    /// The names that its arguments use.
    pub(crate) fn all_mentions(&self) -> Mentions {
        let mut mentions = self.mentions();
        mentions.add(self.or_else.to_token_stream());
        mentions.add(self.at_most_once.as_ref().and_then(|options| options.recover.as_ref()).to_token_stream());
        mentions
    }
}

pub(crate) fn check(mut args: Args, function: &Function) -> syn::Result<Spec> {
    name_in_place_of_key(&mut args);
    let mut mistakes = args.mistakes;
    let keys = key::check(args.key, args.keys, args.global.given().as_ref(), function, &mut mistakes);
    sharing(&args.mode, &args.permits, [&args.fencing_token, &args.idempotent], &mut mistakes);
    saving(&args.idempotent, [&args.name, &args.fingerprint], &mut mistakes);
    let at_most_once = at_most_once::check(args.at_most_once, &args.settle, &args.idempotent, &mut mistakes);
    let options = [
        option(args.ttl, &mut mistakes),
        option(args.retry, &mut mistakes),
        option(args.backoff, &mut mistakes),
        option(args.wait, &mut mistakes),
        option(args.watchdog, &mut mistakes),
        option(args.min_hold, &mut mistakes),
        option(args.max_hold, &mut mistakes),
        option(args.idempotent, &mut mistakes),
        option(args.settle, &mut mistakes),
        option(args.permits, &mut mistakes),
        option(args.reentrant, &mut mistakes),
        word(args.on_lost, words::on_lost, &mut mistakes),
        word(args.release, words::release, &mut mistakes),
        word(args.mode, words::mode, &mut mistakes),
    ];
    let options: Vec<(Ident, Value)> = options.into_iter().flatten().collect();
    options::contradictions(&options, &mut mistakes);
    if let (true, Some(reference)) =
        (is_idempotent(&options), returning::output(&function.sig).and_then(types::saved_reference))
    {
        mistakes.under(
            &reference,
            "an idempotent call saves what it returns, and a reference can't be saved; return an owned value",
        );
    }
    let spec = Spec {
        krate: checked(args.krate, krate, &mut mistakes).unwrap_or_else(|| parse_quote!(::distlock)),
        // Without a key there is a mistake, and then nobody sees what stands in its place.
        keys: keys.unwrap_or_default(),
        manager: checked(args.manager, expression, &mut mistakes),
        options,
        lease: checked(args.lease, |lease| binding(lease, function), &mut mistakes),
        fencing_token: checked(args.fencing_token, |token| binding(token, function), &mut mistakes),
        or_else: checked(args.or_else, closure, &mut mistakes),
        name: checked(args.name, result_name, &mut mistakes),
        fingerprint: checked(args.fingerprint, expression, &mut mistakes),
        at_most_once,
        finish_on_drop: word(args.on_drop, words::on_drop, &mut mistakes)
            .and_then(|(name, value)| matches!(value, Value::Word(Word::Finish)).then_some(name)),
    };
    mistakes.or(spec)
}

/// What can't be said together of who holds the lock. A value that is wrong in itself does not keep that back, or it would
/// be told only when the value is mended.
fn sharing(mode: &Slot<Expr>, permits: &Slot<Expr>, for_one_holder: [&Slot<Expr>; 2], mistakes: &mut Mistakes) {
    if let (Slot::Filled(_), Slot::Filled(permits)) = (mode, permits) {
        mistakes.under(
            &permits.name,
            "`mode` and `permits` can't be combined; `mode = read` lets any number of calls hold the lock at the same time, \
             `permits = 5` lets five",
        );
    }
    let shared_by = match (mode, permits) {
        (_, Slot::Filled(_)) => "permits",
        (Slot::Filled(mode), _) if matches!(words::mode(&mode.value), Ok(Word::Read)) => "mode = read",
        _ => return,
    };
    for slot in for_one_holder {
        let Slot::Filled(Given { name, .. }) = slot else { continue };
        let message = format!(
            "`{name}` can't be combined with `{shared_by}`, which lets several calls hold the lock at the same time; \
             keep one of them"
        );
        mistakes.under(name, message);
    }
}

fn is_idempotent(options: &[(Ident, Value)]) -> bool {
    options.iter().any(|(name, _)| name == "idempotent")
}

fn saving(idempotent: &Slot<Expr>, of_a_result: [&Slot<Expr>; 2], mistakes: &mut Mistakes) {
    if let (Slot::Filled(idempotent), false) = (idempotent, cfg!(feature = "idempotent")) {
        mistakes.under(
            &idempotent.name,
            "`idempotent` needs the Cargo feature `idempotent` of distlock, which is on by default",
        );
    }
    for slot in of_a_result {
        if let (true, Slot::Filled(Given { name, .. })) = (idempotent.is_empty(), slot) {
            mistakes.under(
                name,
                format!("`{name}` belongs to a saved result; add `idempotent = \"24h\"`, or leave it out"),
            );
        }
    }
}

/// Other libraries call the key `name`.
fn name_in_place_of_key(args: &mut Args) {
    if let (Slot::Filled(given), true) = (&args.name, args.key.is_empty() && args.keys.is_empty()) {
        args.mistakes.under(&given.name, "`name` identifies a saved result, and not the lock; did you mean `key`?");
        (args.key, args.name) = (Slot::Spoiled, Slot::Spoiled);
    }
}

fn result_name(Given { value, .. }: Given<Expr>) -> syn::Result<Expr> {
    let is_name = |text: String| !text.trim().is_empty() && text.len() <= 1_024;
    if Literal::of(&value).is_none_or(|literal| literal.text().is_some_and(is_name)) {
        return Ok(value);
    }
    Err(Error::new_spanned(value, "`name` takes a text of 1 to 1,024 bytes, as in `name = \"pay\"`"))
}

pub(crate) fn checked<T>(
    slot: Slot<Expr>,
    check: impl FnOnce(Given<Expr>) -> syn::Result<T>,
    mistakes: &mut Mistakes,
) -> Option<T> {
    let checked = check(slot.given()?);
    checked.map_err(|error| mistakes.push(error)).ok()
}

fn word(slot: Slot<Expr>, judge: fn(&Expr) -> Result<Word, String>, mistakes: &mut Mistakes) -> Option<(Ident, Value)> {
    let given = slot.given()?;
    match judge(&given.value) {
        Ok(word) => Some((given.name, Value::Word(word))),
        Err(message) => {
            mistakes.under(&given.value, message);
            None
        }
    }
}

fn closure(Given { name, value }: Given<Expr>) -> syn::Result<Expr> {
    let is_none = matches!(&value, Expr::Path(path) if path.path.is_ident("None"));
    if !is_none {
        return expression(Given { name, value });
    }
    Err(Error::new_spanned(value, format!("`{name}` takes a closure; write `{name} = |_| None`")))
}

fn expression(Given { name, value }: Given<Expr>) -> syn::Result<Expr> {
    if Literal::of(&value).is_none() {
        return Ok(value);
    }
    let example = example(&name.to_string());
    let message = format!("`{name}` takes no literal; write for instance `{name} = {example}`");
    Err(Error::new_spanned(value, message))
}

fn krate(Given { value, .. }: Given<Expr>) -> syn::Result<Path> {
    match value {
        Expr::Path(path) if path.qself.is_none() => Ok(path.path),
        value => {
            let message = "`crate` takes a path without quotes, as in `crate = my::distlock`";
            Err(Error::new_spanned(value, message))
        }
    }
}

pub(crate) fn binding(Given { name, value }: Given<Expr>, function: &Function) -> syn::Result<Ident> {
    let ident = match &value {
        Expr::Path(path) => path.path.get_ident().filter(|ident| is_name(ident)),
        _ => None,
    };
    let message = match (ident, Literal::of(&value)) {
        (Some(ident), _) if function.names().contains(&ident.to_string()) => {
            format!("`{ident}` would hide the parameter `{ident}`; choose another name")
        }
        (Some(ident), _) if function.shape.returns_future() && !returning::can_use_lease(&function.body, ident) => {
            format!(
                "a function that returns its future has `{ident}` only inside its `async` blocks, and none of them uses it; \
                 do the work in an `async move {{ .. }}`"
            )
        }
        (Some(ident), _) => return Ok(ident.clone()),
        (None, Some(Literal { lit: Lit::Str(text), .. })) if name != "due" && millis(&text.value()).is_ok() => format!(
            "`{name}` takes a name for a variable; to set how long the lock is leased, write `ttl = \"{}\"`",
            text.value()
        ),
        (None, Some(Literal { lit: Lit::Str(text), .. })) if syn::parse_str::<Ident>(&text.value()).is_ok() => {
            format!("`{name}` takes a name without quotes; write `{name} = {}`", text.value())
        }
        (None, _) => format!("`{name}` takes a name for a variable, as in `{name} = {name}`"),
    };
    Err(Error::new_spanned(value, message))
}

/// A value that is still at work when the function returns would go on without the lock.
pub(crate) fn returned(function: &Function, mistakes: &mut Mistakes) {
    if let Some(work) = returning::output(&function.sig).and_then(types::unfinished_work) {
        let message = format!(
            "the work of the returned `{work}` would run without the lock; finish it inside the function, or lock the \
             function that does it"
        );
        mistakes.under(&work, message);
    }
}

/// What is bound in the body can't have one name for several things: the body would see but one of them.
pub(crate) fn bindings<'a>(specs: impl Iterator<Item = &'a Spec>, due: Option<&Ident>, mistakes: &mut Mistakes) {
    let mut seen = Vec::from_iter(due);
    for bound in specs.flat_map(|spec| spec.lease.iter().chain(&spec.fencing_token)) {
        if seen.contains(&bound) {
            let message = format!("another argument already creates a variable `{bound}`; choose a different name");
            mistakes.under(bound, message);
        }
        seen.push(bound);
    }
}

fn is_name(ident: &Ident) -> bool {
    ["self", "Self", "super", "crate"].iter().all(|keyword| ident != keyword)
}
