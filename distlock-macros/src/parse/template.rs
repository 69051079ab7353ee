//! Parses key templates such as `"order:<order.id>:{shard:02}"`.
//!
//! - `<` and `{` open a placeholder. `<<`, `>>`, `{{` and `}}` are escapes for the literal
//!   character.
//! - A placeholder ends at the first `>` or `}` that follows a complete expression, so
//!   `<order.items::<u8>()>` is a single placeholder. `<a > b>` ends too early, but `{a > b}`
//!   doesn't.
//! - If the placeholder's contents aren't an expression, the part after the last single `:` is
//!   treated as a format spec.

use proc_macro2::Span;
use syn::ext::IdentExt;
use syn::parse::Parser as _;
use syn::{Expr, Ident, LitStr};

use crate::syntax::hygiene;

/// A part of a template.
pub(crate) enum Piece {
    Literal(String),
    Placeholder(Placeholder),
}

/// An expression in a template, with its format.
pub(crate) struct Placeholder {
    /// The trimmed text between the brackets.
    pub(crate) text: String,
    /// The text including its brackets. Error messages quote this text, because a span can't point
    /// to part of a literal.
    pub(crate) shown: String,
    pub(crate) expr: Expr,
    /// The format string, such as `{}` or `{:04}`.
    pub(crate) format: LitStr,
}

/// Parses a template. Returns its pieces, with adjacent literals merged, and all error messages.
///
/// The expressions are located at `span`, but are treated as generated code: see [`hygiene`].
pub(crate) fn parse(template: &str, span: Span) -> (Vec<Piece>, Vec<String>) {
    let mut parser = Parser {
        rest: template,
        span,
        pieces: Vec::new(),
        problems: Vec::new(),
    };
    while let Some(first) = parser.rest.chars().next() {
        parser.step(first);
    }

    (parser.pieces, parser.problems)
}

pub(crate) fn placeholders(pieces: &[Piece]) -> impl Iterator<Item = &Placeholder> {
    pieces.iter().filter_map(|piece| match piece {
        Piece::Placeholder(placeholder) => Some(placeholder),
        Piece::Literal(_) => None,
    })
}

struct Parser<'a> {
    /// The part of the template that isn't parsed yet.
    rest: &'a str,
    span: Span,
    pieces: Vec<Piece>,
    problems: Vec<String>,
}

impl<'a> Parser<'a> {
    /// Consumes one character, escape or placeholder. `first` is the next character.
    fn step(&mut self, first: char) {
        let tail = &self.rest[first.len_utf8()..];
        self.rest = tail;

        match first {
            '<' | '>' | '{' | '}' if tail.starts_with(first) => {
                self.rest = &tail[1..];
                self.literal(first);
            }
            '<' => self.placeholder(tail, first, '>'),
            '{' => self.placeholder(tail, first, '}'),
            '>' | '}' => self.problems.push(format!(
                "unmatched `{first}` in the key; add the placeholder's opening bracket, or write \
                 `{first}{first}` for a literal `{first}`"
            )),
            _ => self.literal(first),
        }
    }

    fn literal(&mut self, letter: char) {
        match self.pieces.last_mut() {
            Some(Piece::Literal(text)) => text.push(letter),
            _ => self.pieces.push(Piece::Literal(letter.into())),
        }
    }

    /// Parses a placeholder from `tail`, the text after the opening bracket.
    ///
    /// Tries each occurrence of `close` as the end of the placeholder. If none of them works,
    /// reports the error for the first occurrence and resumes parsing there.
    fn placeholder(&mut self, tail: &'a str, open: char, close: char) {
        let mut first_failure = None;
        for (end, _) in tail.match_indices(close) {
            let text = &tail[..end];
            let rest = &tail[end + close.len_utf8()..];
            match self.read(text, format!("{open}{text}{close}")) {
                Ok(placeholder) => {
                    self.rest = rest;
                    return self.push(placeholder);
                }
                Err(problem) => first_failure = first_failure.or(Some((problem, rest))),
            }
        }

        let (problem, rest) = first_failure.unwrap_or_else(|| {
            let problem = format!(
                "unclosed placeholder `{open}{tail}` in the key; add `{close}`, or write \
                 `{open}{open}` for a literal `{open}`"
            );
            (problem, "")
        });
        self.problems.push(problem);
        self.rest = rest;
    }

    /// Parses the text between the brackets.
    fn read(&self, text: &str, shown: String) -> Result<Placeholder, String> {
        let text = text.trim();
        if text.is_empty() {
            return Err(format!(
                "the placeholder `{shown}` in the key is empty; add a parameter name, as in \
                 `{{id}}` or `<id>`"
            ));
        }

        let (expr, format) = match (self.expression(text), split_format(text)) {
            (Ok(expr), _) => (expr, "{}".to_owned()),
            (Err(error), None) => return Err(no_expression(&shown, &error)),
            (Err(_), Some((value, format))) => match self.expression(value) {
                Ok(expr) if is_format(format) => (expr, format!("{{:{format}}}")),
                Ok(_) => return Err(no_format(&shown, format)),
                Err(error) => return Err(no_expression(&shown, &error)),
            },
        };

        let format = LitStr::new(&format, Span::mixed_site().located_at(self.span));
        Ok(Placeholder {
            text: text.to_owned(),
            shown,
            expr,
            format,
        })
    }

    fn expression(&self, text: &str) -> syn::Result<Expr> {
        match syn::parse2(hygiene::as_generated(LitStr::new(text, self.span).parse()?))? {
            // Reject `a = b`, which `format_args!` would treat as a named argument.
            Expr::Assign(_) => Err(syn::Error::new(
                self.span,
                "assignments are not allowed here",
            )),
            expr => Ok(expr),
        }
    }

    /// Adds a placeholder. Rejects `${id}` and `#{id}`, and two placeholders without a separator.
    fn push(&mut self, placeholder: Placeholder) {
        let Placeholder { shown, text, .. } = &placeholder;
        match self.pieces.last() {
            Some(Piece::Literal(before))
                if shown.starts_with('{') && before.ends_with(['$', '#']) =>
            {
                let sign = &before[before.len() - 1..];
                self.problems.push(format!(
                    "`{sign}{shown}` is not valid placeholder syntax in a key; write `{shown}`, \
                     or `{sign}<{text}>` if you want a literal `{sign}` before the value"
                ));
            }
            Some(Piece::Placeholder(Placeholder { shown: before, .. })) => {
                self.problems.push(format!(
                    "the key needs a separator between `{before}` and `{shown}`, as in \
                     `{before}:{shown}`; otherwise, different values could produce the same key"
                ));
            }
            _ => {}
        }

        self.pieces.push(Piece::Placeholder(placeholder));
    }
}

fn no_expression(shown: &str, error: &syn::Error) -> String {
    let name = shown
        .get(1..shown.len().saturating_sub(1))
        .unwrap_or_default();
    let is_keyword =
        Ident::parse_any.parse_str(name).is_ok() && syn::parse_str::<Ident>(name).is_err();
    if is_keyword {
        return format!(
            "`{name}` in the key placeholder `{shown}` is a Rust keyword; write `r#{name}` to \
             refer to a parameter with that name"
        );
    }

    format!("the placeholder `{shown}` in the key is not a valid expression: {error}")
}

fn no_format(shown: &str, format: &str) -> String {
    format!(
        "the placeholder `{shown}` in the key has the unknown format `{format}`; use a Rust \
         format specifier such as `{{:04}}` or `{{:?}}`"
    )
}

/// Splits at the last `:` that isn't part of a `::`.
fn split_format(text: &str) -> Option<(&str, &str)> {
    let single = |at: &usize| !text[..*at].ends_with(':') && !text[at + 1..].starts_with(':');
    let at = text.rmatch_indices(':').map(|(at, _)| at).find(single)?;
    Some((&text[..at], &text[at + 1..]))
}

/// Returns whether `format` is `[[fill]align][sign]['#']['0'][width]['.' precision][type]`, as in
/// `std::fmt`. Widths from arguments aren't allowed, nor are pointers, which differ between
/// processes.
fn is_format(format: &str) -> bool {
    let rest = after_alignment(format);
    let rest = rest.strip_prefix(['+', '-']).unwrap_or(rest);
    let rest = rest.strip_prefix('#').unwrap_or(rest);
    let rest = after_digits(rest);
    let rest = match rest.strip_prefix('.') {
        Some(precision) if after_digits(precision) == precision => return false,
        Some(precision) => after_digits(precision),
        None => rest,
    };

    let types = ["", "?", "x?", "X?", "x", "X", "o", "b", "e", "E"];
    !format.is_empty() && types.contains(&rest)
}

fn after_alignment(format: &str) -> &str {
    let alignments = ['<', '^', '>'];
    let after_fill = format.strip_prefix(|_| true).unwrap_or(format);
    after_fill
        .strip_prefix(alignments)
        .or(format.strip_prefix(alignments))
        .unwrap_or(format)
}

fn after_digits(format: &str) -> &str {
    format.trim_start_matches(|letter: char| letter.is_ascii_digit())
}

impl Placeholder {
    /// Returns the text without the format spec.
    pub(crate) fn value(&self) -> &str {
        let format = self.format.value();
        self.text
            .strip_suffix(format.trim_matches(['{', '}']))
            .unwrap_or(&self.text)
    }

    /// Returns the names that must be variables for the expression to compile, including `self`.
    ///
    /// The list leaves out macros, called functions, and any name that a closure, a `match` or a
    /// block could bind. The compiler checks those instead.
    pub(crate) fn variables(&self) -> Vec<String> {
        variables(&self.expr)
    }
}

fn variables(expr: &Expr) -> Vec<String> {
    let operands: Vec<&Expr> = match expr {
        Expr::Path(path) => {
            let ident = path.path.get_ident().map(ToString::to_string);
            return Vec::from_iter(ident.filter(|name| !name.starts_with(char::is_uppercase)));
        }
        Expr::Field(field) => vec![&field.base],
        Expr::MethodCall(call) => [&*call.receiver].into_iter().chain(&call.args).collect(),
        Expr::Call(call) => call.args.iter().collect(),
        Expr::Index(index) => vec![&index.expr, &index.index],
        Expr::Binary(binary) => vec![&binary.left, &binary.right],
        Expr::Unary(unary) => vec![&unary.expr],
        Expr::Reference(reference) => vec![&reference.expr],
        Expr::Cast(cast) => vec![&cast.expr],
        Expr::Paren(paren) => vec![&paren.expr],
        Expr::Tuple(tuple) => tuple.elems.iter().collect(),
        _ => Vec::new(),
    };

    operands.into_iter().flat_map(variables).collect()
}

#[cfg(test)]
mod tests;
