//! Which names the arguments of the attribute use.

use proc_macro2::{Delimiter, Group, Literal, Spacing, TokenStream, TokenTree};
use syn::ext::IdentExt;

/// The words in some tokens that can be variables, and those in the braces of a macro's text:
/// `format!("{id}")` uses `id`.
///
/// It reads tokens, since arguments may hold macros. A name that is taken for used is touched,
/// which does no harm, unless nothing else makes the key differ from call to call. So what looks
/// like a variable and is none is left out: members, paths, fields of a struct's literal, a
/// closure's own parameters and a block's own variables.
#[derive(Default)]
pub(crate) struct Mentions(Vec<String>);

/// What is known of the place where some tokens stand.
#[derive(Clone, Copy, Default)]
struct Context<'a> {
    /// Whether only what is certain counts.
    strict: bool,
    /// Whether a macro sees the string literals, and may look for names in their braces.
    formats: bool,
    /// Whether these are, perhaps, the fields of a struct's literal.
    fields: bool,
    /// The names that mean something else here.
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

    /// The same, without what a macro may leave as it is: only of those that format, the text
    /// counts.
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
                // The second half of an `||` starts no closure.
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

    fn read_group(&mut self, group: &Group, before: &[TokenTree], context: Context<'_>) {
        let inner = flat(group.stream());
        let is_named = matches!(before, [.., TokenTree::Ident(_)]);
        let called = is_named && group.delimiter() != Delimiter::Brace;
        let fields = group.delimiter() == Delimiter::Brace && (is_named || ends_with(before, ">"));
        match macro_name(before).as_deref() {
            // Nothing in it is evaluated.
            Some("concat" | "stringify") => {}
            Some("format" | "format_args") => self.read_format(&inner, context),
            Some(name) => {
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

    /// Of `"{a}{b}", &c, b = 1` the names `a` and `c`. Only the first argument is a format.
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

    /// Of `"{a:b$} {{c}}"` the names `a` and `b`.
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

    /// Reads the rest of `|a, b: u8| body, ..` up to the end of the body, and returns its length.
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

    /// Reads the rest of `let pattern = value; ..` and of the block that it stands in.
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

/// The names that a pattern binds, before the `:` of its type.
fn bindings(pattern: &[TokenTree]) -> Vec<String> {
    let ends = |at: &usize| is_type_colon(pattern.split_at(*at));
    let (pattern, _) = pattern.split_at((0..pattern.len()).find(ends).unwrap_or(pattern.len()));
    let mut names = Mentions::default();
    names.read(pattern, Context::default());
    names.0
}

/// Whether the second part starts with a `:` that is none of a path's.
fn is_type_colon((before, rest): (&[TokenTree], &[TokenTree])) -> bool {
    starts_with(rest, ":") && !starts_with(rest, "::") && !ends_with(before, ":")
}

/// Whether the word between these tokens can be a variable.
fn is_variable(before: &[TokenTree], after: &[TokenTree], context: Context<'_>) -> bool {
    let member = ends_with(before, ".") && !ends_with(before, "..");
    let lifetime = ends_with(before, "'");
    let path = ends_with(before, "::") || starts_with(after, "::");
    let field = context.fields && is_type_colon((before, after));
    let called = matches!(after, [sign, TokenTree::Group(_), ..] if is(sign, '!'));
    !(member || lifetime || path || field || called)
}

/// The name of the macro of which the arguments follow.
pub(crate) fn macro_name(before: &[TokenTree]) -> Option<String> {
    match before {
        [.., TokenTree::Ident(name), sign] if is(sign, '!') => {
            // After these, the `!` is an operator.
            let words = ["break", "if", "in", "match", "return", "while"];
            Some(name.to_string()).filter(|name| !words.contains(&name.as_str()))
        }
        _ => None,
    }
}

fn starts_statement(before: &[TokenTree]) -> bool {
    match before {
        [] => true,
        [.., TokenTree::Group(group)] => group.delimiter() == Delimiter::Brace,
        [.., last] => is(last, ';'),
    }
}

/// Whether a value must follow, so that a `|` is not the operator.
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

fn is(token: &TokenTree, sign: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == sign)
}

fn is_alone(token: &TokenTree, sign: char) -> bool {
    is(token, sign) && matches!(token, TokenTree::Punct(it) if it.spacing() == Spacing::Alone)
}

/// The tokens without the groups that a `macro_rules!` puts around what it hands on, which have no
/// brackets.
pub(crate) fn flat(tokens: TokenStream) -> Vec<TokenTree> {
    let flat = tokens.into_iter().flat_map(|token| match token {
        TokenTree::Group(group) if group.delimiter() == Delimiter::None => flat(group.stream()),
        token => vec![token],
    });
    flat.collect()
}

#[cfg(test)]
mod tests;
