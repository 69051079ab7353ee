//! Finds the variables that the attribute's arguments use.
//!
//! The scan works on tokens, because an argument may contain macros, whose input has no known
//! syntax. It also finds the names that a format string captures, so `format!("{id}")` uses `id`.
//!
//! The scan is a heuristic. Most callers *touch* each mentioned parameter (`let _ = &id;`) so that
//! the compiler doesn't report it as unused, and for them a false positive is harmless. However, a
//! false positive would also hide the fact that a key is the same for all calls. The scan therefore
//! skips names that only look like the function's variables: members, paths, field names in a
//! struct literal, a closure's parameters, and a block's local variables.

use proc_macro2::{Delimiter, Group, Literal, Spacing, TokenStream, TokenTree};
use quote::ToTokens;
use syn::LitStr;
use syn::ext::IdentExt;

use crate::parse::template;

/// The possible variable names found in a token stream, without any `r#` prefix.
#[derive(Default)]
pub(crate) struct Mentions(Vec<String>);

/// The surroundings of the tokens that are being scanned.
#[derive(Clone, Copy, Default)]
struct Context<'a> {
    /// Whether only macros with `format` in their name are assumed to capture variables in strings.
    strict: bool,
    /// Whether string literals here are the input of a macro, which may capture names in braces.
    formats: bool,
    /// Whether the tokens may be the fields of a struct literal.
    fields: bool,
    /// The names that a closure, a `let` or a named format argument shadows here.
    bound: &'a [String],
}

impl Mentions {
    pub(crate) fn of(tokens: TokenStream) -> Mentions {
        let mut mentions = Mentions::default();
        mentions.add(tokens);
        mentions
    }

    pub(crate) fn add(&mut self, tokens: TokenStream) {
        self.read(&flat(tokens), Context::default());
    }

    /// Like [`add`](Self::add), but ignores the strings of a macro that isn't known to format them.
    pub(crate) fn add_strict(&mut self, tokens: TokenStream) {
        self.read(
            &flat(tokens),
            Context {
                strict: true,
                ..Context::default()
            },
        );
    }

    pub(crate) fn extend(&mut self, more: Mentions) {
        self.0.extend(more.0);
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0
            .iter()
            .any(|mention| name.trim_start_matches("r#") == mention)
    }

    /// Scans one level of tokens, and descends into groups.
    fn read(&mut self, tokens: &[TokenTree], context: Context<'_>) {
        let mut at = 0;
        while let (before, [token, after @ ..]) = tokens.split_at(at) {
            at += 1;
            match token {
                TokenTree::Group(group) => self.read_group(group, before, context),
                TokenTree::Ident(word) if word == "let" && starts_statement(before) => {
                    return self.read_let(after, context);
                }
                TokenTree::Ident(word) if is_variable(before, after, context) => {
                    self.push(word.unraw().to_string(), context.bound);
                }
                TokenTree::Literal(literal) if context.formats => {
                    self.read_text(literal, context.bound);
                }
                TokenTree::Punct(_) if is(token, '|') && starts_operand(before) => {
                    at += self.read_closure(after, context);
                }
                // Skip the second half of `||`, so that it isn't mistaken for the start of a
                // closure.
                TokenTree::Punct(_) if is(token, '|') && starts_with(after, "|") => at += 1,
                _ => {}
            }
        }
    }

    fn push(&mut self, name: String, bound: &[String]) {
        if !bound.contains(&name) {
            self.0.push(name);
        }
    }

    /// Scans a group. The tokens `before` it tell whether it belongs to a macro, a call or a struct
    /// literal.
    fn read_group(&mut self, group: &Group, before: &[TokenTree], context: Context<'_>) {
        let inner = flat(group.stream());
        let is_named = matches!(before, [.., TokenTree::Ident(_)]);
        let called = is_named && group.delimiter() != Delimiter::Brace;
        let fields = group.delimiter() == Delimiter::Brace && (is_named || ends_with(before, ">"));

        match macro_name(before).as_deref() {
            // These macros don't evaluate variables.
            Some("concat" | "stringify") => {}
            Some("format" | "format_args") => self.read_format(&inner, context),
            Some(name) => {
                if name == "key" {
                    self.read_template(&inner, context);
                }

                let formats = name != "vec" && (!context.strict || name.contains("format"));
                self.read(
                    &inner,
                    Context {
                        formats,
                        fields: false,
                        ..context
                    },
                );
            }
            None => self.read(
                &inner,
                Context {
                    formats: context.formats && !called,
                    fields,
                    ..context
                },
            ),
        }
    }

    /// Scans the placeholders in the argument of `key!`.
    fn read_template(&mut self, arguments: &[TokenTree], context: Context<'_>) {
        let Ok(text) = syn::parse2::<LitStr>(arguments.first().to_token_stream()) else {
            return;
        };

        let (pieces, _) = template::parse(&text.value(), text.span());
        for placeholder in template::placeholders(&pieces) {
            self.read(&flat(placeholder.expr.to_token_stream()), context);
        }
    }

    /// Scans the arguments of `format!`. In `"{a}{b}", &c, b = 1`, it finds `a` and `c`. Only the
    /// first argument is a format string.
    fn read_format(&mut self, arguments: &[TokenTree], context: Context<'_>) {
        let context = Context {
            formats: false,
            fields: false,
            ..context
        };

        let mut bound = context.bound.to_vec();
        for argument in arguments.split(|token| is(token, ',')) {
            let value = match argument {
                [TokenTree::Ident(name), sign, value @ ..]
                    if is(sign, '=') && !starts_with(value, "=") && !starts_with(value, ">") =>
                {
                    bound.push(name.unraw().to_string());
                    value
                }
                value => value,
            };
            self.read(value, context);
        }

        if let Some(TokenTree::Literal(text)) = arguments.first() {
            self.read_text(text, &bound);
        }
    }

    /// Scans a format string. In `"{a:b$} {{c}}"`, it finds `a` and `b`.
    fn read_text(&mut self, literal: &Literal, bound: &[String]) {
        let text = literal.to_string().replace("{{", "");
        if !text.starts_with(['"', 'r']) {
            return;
        }

        let other = |letter: char| letter != '_' && !letter.is_alphanumeric();
        for inside in text
            .split('{')
            .skip(1)
            .filter_map(|part| part.split('}').next())
        {
            let (argument, format) = inside.split_once(':').unwrap_or((inside, ""));
            self.push(
                argument
                    .trim_start()
                    .split(other)
                    .next()
                    .unwrap_or_default()
                    .to_owned(),
                bound,
            );

            for (width, _) in format
                .match_indices('$')
                .map(|(end, _)| format.split_at(end))
            {
                let name = width.rsplit(other).next().unwrap_or_default();
                self.push(
                    name.trim_start_matches(|letter: char| letter.is_ascii_digit())
                        .to_owned(),
                    bound,
                );
            }
        }
    }

    /// Scans `|a, b: u8| body, ..` from after the first `|` to the end of the body. Returns the
    /// number of tokens that it has consumed.
    fn read_closure(&mut self, rest: &[TokenTree], context: Context<'_>) -> usize {
        let (parameters, rest) = split_before(rest, |token| is(token, '|'));
        let (body, _) = split_before(rest, |token| is(token, ',') || is(token, ';'));

        let mut bound = context.bound.to_vec();
        bound.extend(parameters.split(|token| is(token, ',')).flat_map(bindings));
        self.read(
            body.get(1..).unwrap_or_default(),
            Context {
                bound: &bound,
                ..context
            },
        );

        parameters.len() + body.len()
    }

    /// Scans `let pattern = value; ..` from after the `let` to the end of the enclosing block.
    fn read_let(&mut self, rest: &[TokenTree], context: Context<'_>) {
        let (local, rest) = split_before(rest, |token| is(token, ';'));
        let (pattern, value) = split_before(local, |token| is_alone(token, '='));
        self.read(value, context);

        let bound = [context.bound, &bindings(pattern)].concat();
        self.read(
            rest,
            Context {
                bound: &bound,
                ..context
            },
        );
    }
}

/// Returns the names that a pattern binds. Ignores its type annotation.
fn bindings(pattern: &[TokenTree]) -> Vec<String> {
    let ends = |at: &usize| is_type_colon(pattern.split_at(*at));
    let (pattern, _) = pattern.split_at((0..pattern.len()).find(ends).unwrap_or(pattern.len()));

    let mut names = Mentions::default();
    names.read(pattern, Context::default());
    names.0
}

/// Returns whether `rest` starts with a single `:`, and not with a part of `::`.
fn is_type_colon((before, rest): (&[TokenTree], &[TokenTree])) -> bool {
    starts_with(rest, ":") && !starts_with(rest, "::") && !ends_with(before, ":")
}

/// Returns whether the identifier between `before` and `after` can be a variable.
fn is_variable(before: &[TokenTree], after: &[TokenTree], context: Context<'_>) -> bool {
    let member = ends_with(before, ".") && !ends_with(before, "..");
    let lifetime = ends_with(before, "'");
    let path = ends_with(before, "::") || starts_with(after, "::");
    let field = context.fields && is_type_colon((before, after));
    let called = matches!(after, [sign, TokenTree::Group(_), ..] if is(sign, '!'));
    !(member || lifetime || path || field || called)
}

/// Returns the macro's name if `before` ends with `name!`.
pub(crate) fn macro_name(before: &[TokenTree]) -> Option<String> {
    match before {
        [.., TokenTree::Ident(name), sign] if is(sign, '!') => {
            // After these keywords, `!` is a negation rather than part of a macro call.
            let words = ["break", "if", "in", "match", "return", "while"];
            Some(name.to_string()).filter(|name| !words.contains(&name.as_str()))
        }
        _ => None,
    }
}

/// Returns whether a statement can start after `before`.
fn starts_statement(before: &[TokenTree]) -> bool {
    match before {
        [] => true,
        [.., TokenTree::Group(group)] => group.delimiter() == Delimiter::Brace,
        [.., last] => is(last, ';'),
    }
}

/// Returns whether an operand must follow `before`, so that a `|` opens a closure.
fn starts_operand(before: &[TokenTree]) -> bool {
    match before {
        _ if ends_with(before, "=>") => true,
        [.., TokenTree::Ident(word)] => ["async", "break", "in", "move", "return", "static"]
            .iter()
            .any(|it| word == it),
        [.., TokenTree::Punct(punct)] => !['?', '>'].contains(&punct.as_char()),
        other => other.is_empty(),
    }
}

/// Splits before the first token that matches, or at the end.
fn split_before(
    tokens: &[TokenTree],
    matches: fn(&TokenTree) -> bool,
) -> (&[TokenTree], &[TokenTree]) {
    tokens.split_at(tokens.iter().position(matches).unwrap_or(tokens.len()))
}

/// Returns whether the tokens start with the punctuation characters `signs`.
fn starts_with(tokens: &[TokenTree], signs: &str) -> bool {
    tokens.len() >= signs.len()
        && tokens
            .iter()
            .zip(signs.chars())
            .all(|(token, sign)| is(token, sign))
}

fn ends_with(tokens: &[TokenTree], signs: &str) -> bool {
    starts_with(
        tokens.split_at(tokens.len().saturating_sub(signs.len())).1,
        signs,
    )
}

pub(crate) fn is(token: &TokenTree, sign: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == sign)
}

/// Returns whether `token` is `sign`, and no further punctuation is joined to it.
fn is_alone(token: &TokenTree, sign: char) -> bool {
    is(token, sign) && matches!(token, TokenTree::Punct(it) if it.spacing() == Spacing::Alone)
}

/// Returns the tokens with the invisible groups of `macro_rules!` fragments flattened.
pub(crate) fn flat(tokens: TokenStream) -> Vec<TokenTree> {
    let flat = tokens.into_iter().flat_map(|token| match token {
        TokenTree::Group(group) if group.delimiter() == Delimiter::None => flat(group.stream()),
        token => vec![token],
    });
    flat.collect()
}

#[cfg(test)]
mod tests;
