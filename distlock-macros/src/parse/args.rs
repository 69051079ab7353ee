//! Parses the attribute's arguments, which are flags or `name = value` pairs, along with their
//! spans.
//!
//! Only the syntax and the names are checked here.
//!
//! After an error, parsing resumes at the next comma. A malformed or misspelled argument is treated
//! as *present* but without a value, so later checks don't report it as either missing or invalid.

use std::collections::BTreeMap;

use proc_macro2::{Delimiter, Group, Span, TokenStream, TokenTree};
use quote::ToTokens;
use syn::ext::IdentExt;
use syn::parse::{Parse, ParseStream, Parser};
use syn::{Error, Expr, Ident, Lit, Pat, Token, parenthesized, token};

use crate::errors::Errors;
use crate::parse::duration::{millis, seems_cron};
use crate::parse::names::{LOCK, Names, example};

/// The arguments of one attribute, keyed by the names in `names.rs`.
#[derive(Default)]
pub(crate) struct Args {
    /// Maps each argument that is present to the token of its name. The value is `None` if the
    /// argument is invalid, in which case an error has already been reported.
    pub(crate) names: BTreeMap<String, Option<Ident>>,
    values: BTreeMap<String, Expr>,
    pub(crate) definite: Option<Definite>,
    /// The names in `skip(..)`.
    pub(crate) skipped: Vec<Ident>,
    /// The names in `allow(..)`.
    pub(crate) allowed: Vec<Ident>,
    /// Whether the attribute implies `global`, as `#[scheduled]` does. Unlike a written `global`,
    /// this doesn't forbid placeholders in the key.
    pub(crate) implies_global: bool,
    pub(crate) errors: Errors,
}

/// The value of `definite`, which is written like the left side of a match arm.
pub(crate) struct Definite {
    pub(crate) pattern: Pat,
    pub(crate) guard: Option<Expr>,
}

impl Args {
    /// Returns whether the argument was written, whether it is valid or not.
    pub(crate) fn is_present(&self, name: &str) -> bool {
        self.names.contains_key(name)
    }

    /// Returns the token of the argument's name, if the argument is present and valid.
    pub(crate) fn name(&self, name: &str) -> Option<Ident> {
        self.names.get(name)?.clone()
    }

    /// Returns whether the key may be the same in all calls.
    pub(crate) fn allows_constant_key(&self) -> bool {
        self.implies_global || self.name("global").is_some()
    }

    pub(crate) fn value(&self, name: &str) -> Option<Expr> {
        self.values.get(name).cloned()
    }

    /// Applies `parse` to the argument's value, if it has one. An error is reported at the value.
    pub(crate) fn checked<T>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&str, &Expr) -> Result<T, String>,
    ) -> Option<T> {
        let value = self.values.get(name)?;
        match parse(name, value) {
            Ok(parsed) => Some(parsed),
            Err(message) => {
                self.errors.at(value, message);
                None
            }
        }
    }

    /// Reports an error at the argument's name, if the argument is present and valid.
    pub(crate) fn reject(&mut self, name: &str, message: impl AsRef<str>) {
        if let Some(name) = self.name(name) {
            self.errors.at(&name, message);
        }
    }

    /// Marks the argument as present but invalid, which suppresses further errors about it.
    pub(crate) fn invalidate(&mut self, name: &str) {
        self.names.insert(name.to_owned(), None);
        self.values.remove(name);
    }

    /// Adds a default for an argument that the user left out. Errors about the default point to the
    /// whole attribute.
    pub(crate) fn or_default(&mut self, name: &str, value: Expr) {
        if !self.is_present(name) {
            let token = Ident::new(name, Span::call_site());
            self.names.insert(name.to_owned(), Some(token));
            self.values.insert(name.to_owned(), value);
        }
    }

    /// Parses the arguments of `#[distributed_lock]` and `#[once]`.
    pub(crate) fn read(tokens: TokenStream) -> Self {
        Self::read_as(&LOCK, tokens)
    }

    /// Parses the arguments of the attribute that `names` describes, and collects the errors.
    pub(crate) fn read_as(names: &Names, tokens: TokenStream) -> Self {
        let mut args = Self::default();
        let read = |input: ParseStream<'_>| {
            args = Self::read_all(names, input);
            Ok(())
        };

        // syn only reports leftover tokens inside brackets once parsing has finished. Ignore that
        // error if we already have one, because both may describe the same mistake.
        if let Err(error) = read.parse2(with_precedence(tokens))
            && args.errors.is_empty()
        {
            args.errors.push(error);
        }
        args
    }

    fn read_all(names: &Names, input: ParseStream<'_>) -> Self {
        let mut args = Self::default();
        while !input.is_empty() {
            if let Err(error) = args.read_one(names, input) {
                args.errors.push(error);
                skip_argument(input);
            }

            // Ignore a missing comma, which can only mean that this was the last argument.
            let _ = input.parse::<Token![,]>();
        }

        args
    }

    fn read_one(&mut self, names: &Names, input: ParseStream<'_>) -> syn::Result<()> {
        // If the user wrote a value without a name, guess the name so that the error can suggest
        // it.
        if input.peek(Lit) {
            let value: Lit = input.parse()?;
            let name = match &value {
                Lit::Str(text) if names.has("cron") && seems_cron(&text.value()) => "cron",
                Lit::Str(text) if names.has("every") && millis(&text.value()).is_ok() => "every",
                Lit::Str(text) if millis(&text.value()).is_err() => "key",
                _ => return Err(Error::new_spanned(value, "expected a named argument")),
            };

            self.mark_present(names, name);
            let message = format!(
                "expected a named argument; write `{name} = {}`",
                value.to_token_stream()
            );
            return Err(Error::new_spanned(value, message));
        }

        // `r#key` is the same name as `key`.
        let name = input.call(Ident::parse_any)?.unraw();
        let read = self.read_named(names, &name, input);
        if read.is_err() {
            self.mark_present(names, &name.to_string());
        }
        read
    }

    fn read_named(
        &mut self,
        names: &Names,
        name: &Ident,
        input: ParseStream<'_>,
    ) -> syn::Result<()> {
        let text = name.to_string();
        match &*text {
            _ if !names.has(&text) => return Err(Error::new_spanned(name, names.unknown(&text))),
            "global" | "blocking" | "at_most_once" => {
                // Record the flag even if it has a value. Otherwise `global = true` would cause a
                // second error about the key having no placeholder.
                if let Err(error) = self.insert_name(names, name) {
                    self.errors.push(error);
                }
                flag(name, input)?;
            }
            "definite" => {
                self.definite.get_or_insert(definite(name, input)?);
                if let Err(error) = self.insert_name(names, name) {
                    self.errors.push(error);
                }
            }
            "skip" => {
                self.skipped.extend(names_in_parentheses(name, input)?);
                self.insert_name(names, name)?;
            }
            "allow" => {
                self.allowed.extend(names_in_parentheses(name, input)?);
                self.insert_name(names, name)?;
            }
            _ => {
                let value = value(name, input)?;
                self.insert_name(names, name)?;
                self.values.insert(text, value);
            }
        }

        end_of_argument(input)
    }

    /// Records the argument's name. Fails if the argument was given before.
    fn insert_name(&mut self, names: &Names, name: &Ident) -> syn::Result<()> {
        let place = self.names.entry(name.to_string()).or_default();
        if place.is_some() {
            let advice = match &*name.to_string() {
                "key" | "keys" if names.has("keys") => "; to lock several keys, use `keys = [..]`",
                "fingerprint" => "; list all of the values in one `fingerprint = (..)`",
                "skip" => "; list all of the parameters in one `skip(..)`",
                "allow" => "; list all of the rules in one `allow(..)`",
                "definite" => "; join the patterns with `|`",
                _ => "",
            };
            let message = format!("`{name}` is specified more than once{advice}");
            return Err(Error::new_spanned(name, message));
        }

        *place = Some(name.clone());
        Ok(())
    }

    /// Marks the argument that the user probably meant by `name` as present, so that a misspelled
    /// argument isn't also reported as missing.
    fn mark_present(&mut self, names: &Names, name: &str) {
        self.names
            .entry(names.meant(name).unwrap_or(name).to_owned())
            .or_default();
    }
}

/// Adds parentheses around each operator expression that a `macro_rules!` macro passed as
/// `$e:expr`. Otherwise, if `$e` is `id + 1`, then `$e * 2` would become `id + 1 * 2`.
fn with_precedence(tokens: TokenStream) -> TokenStream {
    let kept = tokens.into_iter().map(|token| match token {
        TokenTree::Group(group) => {
            let operates = group.delimiter() == Delimiter::None
                && matches!(
                    syn::parse2(group.stream()),
                    Ok(Expr::Assign(_)
                        | Expr::Binary(_)
                        | Expr::Cast(_)
                        | Expr::Range(_)
                        | Expr::Unary(_))
                );

            let delimiter = if operates {
                Delimiter::Parenthesis
            } else {
                group.delimiter()
            };
            let mut kept = Group::new(delimiter, with_precedence(group.stream()));
            kept.set_span(group.span());
            kept.into()
        }
        token => token,
    });
    kept.collect()
}

/// Parses `= expression`.
fn value(name: &Ident, input: ParseStream<'_>) -> syn::Result<Expr> {
    equals_sign(name, input)?;
    Expr::parse(input).map(ungrouped)
}

/// Parses `= pattern`, with an optional `if guard`.
fn definite(name: &Ident, input: ParseStream<'_>) -> syn::Result<Definite> {
    equals_sign(name, input)?;
    if input.peek(Token![|]) {
        return Err(input.error(
            "`definite` expects a pattern, not a closure; for example, write \
             `definite = error if error.is_declined()`",
        ));
    }

    let pattern = Pat::parse_multi(input)?;
    let guard = input
        .parse::<Option<Token![if]>>()?
        .map(|_| input.parse())
        .transpose()?;
    Ok(Definite { pattern, guard })
}

/// Parses `(name, name)`.
fn names_in_parentheses(name: &Ident, input: ParseStream<'_>) -> syn::Result<Vec<Ident>> {
    if !input.peek(token::Paren) {
        let message = if name == "allow" {
            "`allow` expects the names of rules in parentheses, as in `allow(job_is_replayed)`"
        } else {
            "`skip` expects parameter names in parentheses, as in `skip(db, request_id)`. If you \
             want to skip the call when the lock is busy, add `or_else = |error| ..` and check \
             `error.is_busy()` in the closure"
        };
        return Err(Error::new_spanned(name, message));
    }

    let names;
    parenthesized!(names in input);
    let names = names.parse_terminated(Ident::parse_any, Token![,])?;
    Ok(names.into_iter().collect())
}

/// Consumes the `=`, and checks that a value follows.
fn equals_sign(name: &Ident, input: ParseStream<'_>) -> syn::Result<()> {
    let example = example(&name.to_string());
    let message = format!("`{name}` needs a value, as in `{name} = {example}`");

    if !input.peek(Token![=]) || input.peek(Token![==]) {
        return Err(Error::new_spanned(name, message));
    }

    input.parse::<Token![=]>()?;
    if input.is_empty() || input.peek(Token![,]) {
        return Err(Error::new_spanned(name, message));
    }
    Ok(())
}

/// Removes the invisible groups that a `macro_rules!` puts around a fragment, as in
/// `crate = $path`.
fn ungrouped(value: Expr) -> Expr {
    match value {
        Expr::Group(group) => ungrouped(*group.expr),
        value => value,
    }
}

/// Checks that no value follows the flag `name`.
fn flag(name: &Ident, input: ParseStream<'_>) -> syn::Result<()> {
    if !input.peek(Token![=]) && !input.peek(token::Paren) {
        return Ok(());
    }

    // Don't suggest simply removing `at_most_once`, because it would stay enabled in `#[once]`.
    let message = if name == "at_most_once" {
        "`at_most_once` doesn't take a value; write it on its own to enable it. It is always \
         enabled in `#[once]`, so if the work is safe to repeat after a failure, use \
         `#[distributed_lock(.., idempotent = \"24h\", fingerprint = (..))]` without \
         `at_most_once`"
            .to_owned()
    } else {
        format!("`{name}` doesn't take a value; write just `{name}`, or remove it")
    };
    Err(Error::new_spanned(name, message))
}

fn end_of_argument(input: ParseStream<'_>) -> syn::Result<()> {
    if input.is_empty() || input.peek(Token![,]) {
        return Ok(());
    }
    Err(input.error("expected a `,` before the next argument"))
}

/// Skips to the next comma, to recover from an error.
fn skip_argument(input: ParseStream<'_>) {
    while !input.is_empty() && !input.peek(Token![,]) {
        // This can't fail, because the input has another token.
        let _ = input.parse::<TokenTree>();
    }
}

#[cfg(test)]
mod tests {
    use proc_macro2::{Delimiter, Group, TokenTree};
    use quote::{ToTokens, quote};

    use super::Args;

    fn messages(tokens: proc_macro2::TokenStream) -> Vec<String> {
        match Args::read(tokens).errors.or(()) {
            Ok(()) => Vec::new(),
            Err(error) => error.into_iter().map(|error| error.to_string()).collect(),
        }
    }

    #[test]
    fn values_may_contain_commas() {
        let tokens = quote!(
            key = join::<A, B>(a, b),
            or_else = |error| error,
            ttl = "1s"
        );
        let args = Args::read(tokens);
        assert!(args.value("key").is_some());
        assert!(args.value("or_else").is_some());
        assert!(args.value("ttl").is_some());
        assert!(args.errors.or(()).is_ok());
    }

    #[test]
    fn every_mistake_is_reported_and_parsing_continues() {
        let tokens = quote!(key = "a", key = "b", timeout = "3s", retry, ttl = 1 2, global = true);
        assert_eq!(
            messages(tokens),
            [
                "`key` is specified more than once; to lock several keys, use `keys = [..]`",
                "unknown argument `timeout`; use `ttl` for the lease duration, `wait` for how long \
                 to wait for the lock, or `max_hold` for the maximum time to hold it",
                "`retry` needs a value, as in `retry = 3`",
                "expected a `,` before the next argument",
                "`global` doesn't take a value; write just `global`, or remove it",
            ]
        );
    }

    #[test]
    fn raw_identifiers_are_accepted_as_argument_names() {
        let args = Args::read(quote!(r#key = "a", r#global));
        assert!(args.value("key").is_some() && args.name("global").is_some());
        assert_eq!(
            messages(quote!(r#key = "a", key = "b")),
            ["`key` is specified more than once; to lock several keys, use `keys = [..]`"]
        );
        assert_eq!(
            messages(quote!(r#retry)),
            ["`retry` needs a value, as in `retry = 3`"]
        );
    }

    #[test]
    fn a_value_may_be_passed_through_macros() -> syn::Result<()> {
        let grouped = |tokens| TokenTree::from(Group::new(Delimiter::None, tokens));
        let path = grouped(quote!(my::distlock));
        let again = grouped(path.clone().into());
        for value in [path, again] {
            let args = Args::read(quote!(crate = #value));
            let krate = args
                .value("crate")
                .map(|value| value.to_token_stream().to_string());
            assert_eq!(krate.as_deref(), Some("my :: distlock"));
            args.errors.or(())?;
        }
        Ok(())
    }

    #[test]
    fn extra_tokens_in_brackets_are_reported_and_parsing_continues() {
        let args = Args::read(quote!(key = "a", or_else = |_| f(3 4), ttl = "1s"));
        assert!(args.value("key").is_some() && args.value("ttl").is_some());
        let told = messages(quote!(key = "a", or_else = |_| f(3 4), ttl = "1s"));
        assert_eq!(told.len(), 1, "{told:?}");
    }

    #[test]
    fn an_expression_from_a_macro_keeps_its_precedence() {
        let sum = TokenTree::from(Group::new(Delimiter::None, quote!(id + 1)));
        let args = Args::read(quote!(key = #sum * 2));
        assert!(
            args.value("key")
                .is_some_and(|key| key.to_token_stream().to_string() == "(id + 1) * 2")
        );
    }

    #[test]
    fn a_positional_key_is_not_also_reported_as_missing() {
        let args = Args::read(quote!("order:<id>"));
        assert!(args.is_present("key"));
        assert_eq!(
            args.errors
                .or(())
                .map_err(|error| error.into_iter().count()),
            Err(1)
        );
    }
}
