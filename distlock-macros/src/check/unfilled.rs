//! Detects templates inside a key expression, as in `format!("order:<id>")`.
//!
//! The placeholders in such a template aren't filled in, so all calls would share one lock.

use proc_macro2::{Delimiter, TokenTree};
use quote::ToTokens;
use syn::{Expr, LitStr};

use crate::check::varying::Varying;
use crate::errors::Errors;
use crate::parse::function::Function;
use crate::parse::template::{self, Placeholder, placeholders};
use crate::syntax::mentions::{flat, macro_name};

/// Reports an error at each string literal whose placeholder names a parameter and isn't filled in.
/// Returns whether any error was reported.
pub(crate) fn check(key: &Expr, function: &Function, errors: &mut Errors) -> bool {
    let mut texts = Vec::new();
    read(&flat(key.to_token_stream()), Position::Value, &mut texts);

    let mut found = false;
    for text in texts {
        if let Some(message) = text.error(function) {
            errors.at(&text.literal, message);
            found = true;
        }
    }

    found
}

/// A string literal in a key expression.
struct StringLiteral {
    literal: LitStr,
    position: Position,
}

/// The position of a string literal, which decides what happens to its braces.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    /// An ordinary value.
    Value,
    /// The input of a macro that may fill in `{id}`.
    Format,
    /// The input of `concat!`, which takes only literals.
    Concat,
}

/// Collects the string literals into `texts`. It works on tokens, because they may be inside
/// macros.
fn read(tokens: &[TokenTree], position: Position, texts: &mut Vec<StringLiteral>) {
    for (at, token) in tokens.iter().enumerate() {
        let (before, _) = tokens.split_at(at);
        match token {
            TokenTree::Literal(literal) => {
                if let Ok(literal) = syn::parse2(literal.to_token_stream()) {
                    texts.push(StringLiteral { literal, position });
                }
            }
            TokenTree::Group(group) if !fills_in(before) => {
                let inner = flat(group.stream());
                let called = matches!(before, [.., TokenTree::Ident(_)])
                    && group.delimiter() == Delimiter::Parenthesis;
                match macro_name(before).as_deref() {
                    Some("format" | "format_args") => {
                        // Only the first argument is a format.
                        let (format, values) = inner.split_at(inner.len().min(1));
                        read(format, Position::Format, texts);
                        read(values, Position::Value, texts);
                    }
                    // `key!` fills in its own template.
                    Some("key") if matches!(inner[..], [TokenTree::Literal(_), ..]) => {}
                    Some("concat") => read(&inner, Position::Concat, texts),
                    Some("stringify" | "vec") => read(&inner, Position::Value, texts),
                    Some(_) => read(&inner, Position::Format, texts),
                    None => read(
                        &inner,
                        if called { Position::Value } else { position },
                        texts,
                    ),
                }
            }
            _ => {}
        }
    }
}

/// Returns whether `before` ends with `replace` or `replacen`. A placeholder in such a call is
/// intentional, because the user is filling it in.
fn fills_in(before: &[TokenTree]) -> bool {
    matches!(before, [.., TokenTree::Ident(name)] if name == "replace" || name == "replacen")
}

impl StringLiteral {
    /// Returns the error message if the literal has a placeholder for a parameter that isn't filled
    /// in.
    fn error(&self, function: &Function) -> Option<String> {
        let text = self.literal.value();
        // The macro fills in the `{..}` of a format string, so escape the braces and look only for
        // `<..>` placeholders.
        let template = if self.position == Position::Format {
            text.replace('{', "{{").replace('}', "}}")
        } else {
            text
        };

        // The literal need not be a valid template, so its syntax errors are ignored.
        let (pieces, _) = template::parse(&template, self.literal.span());

        // Accept format strings such as `"<id>{id}</id>"` and `"<{id}>"`. Their angle brackets are
        // literal text, and the macro fills in `id`.
        let is_filled = |placeholder: &&Placeholder| {
            let name = placeholder.value();
            self.position == Position::Format
                && (name.contains('{') || self.literal.value().contains(&format!("{{{name}")))
        };
        let names_parameter =
            |placeholder: &&Placeholder| Varying::of(&placeholder.expr, function) != Varying::Never;
        let shown = &placeholders(&pieces)
            .filter(names_parameter)
            .find(|found| !is_filled(found))?
            .shown;

        // Don't suggest `format!`, which doesn't encode values and so could name a different lock.
        let replacement = if self.position == Position::Value {
            format!("`distlock::key!({template:?})?.to_string()`")
        } else {
            "the whole key as one template, or use `distlock::key!(..)?`".to_owned()
        };
        Some(format!(
            "the placeholder `{shown}` won't be filled in, because this key is an expression \
             rather than a template; write {replacement}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use quote::quote;

    use super::check;
    use crate::errors::Errors;

    /// Returns the suggested replacement for each rejected literal.
    fn told(key: &str) -> syn::Result<Vec<String>> {
        let function = syn::parse2(quote!(
            async fn pay(&self, id: u64, kind: &str, order: Order, r#type: u8) {}
        ))?;
        let mut errors = Errors::default();
        check(&syn::parse_str(key)?, &function, &mut errors);
        let told = errors.or(()).err().into_iter().flatten();
        Ok(told
            .map(|error| error.to_string().split("write ").skip(1).collect())
            .collect())
    }

    #[test]
    fn an_unfilled_template_is_detected_anywhere_in_the_expression() -> syn::Result<()> {
        let whole = "the whole key as one template, or use `distlock::key!(..)?`";
        let table = [
            (r#"format!("order:<id>")"#, whole),
            (r#"format!("{kind}:<id>")"#, whole),
            (r#"format!("{}:<order.id>", kind)"#, whole),
            (
                r#"format!("{}", "order:{id}")"#,
                r#"`distlock::key!("order:{id}")?.to_string()`"#,
            ),
            (
                r#""order:<id>".to_owned() + kind"#,
                r#"`distlock::key!("order:<id>")?.to_string()`"#,
            ),
            (
                r#"["order:<id>", kind].join("/")"#,
                r#"`distlock::key!("order:<id>")?.to_string()`"#,
            ),
            (
                r#"tenant_key(kind, "order:<id>")"#,
                r#"`distlock::key!("order:<id>")?.to_string()`"#,
            ),
            (
                r#"match kind { "a" => "a:<id>".into(), _ => other(id) }"#,
                r#"`distlock::key!("a:<id>")?.to_string()`"#,
            ),
            (
                r#"{ let key = "order:{id}"; key }"#,
                r#"`distlock::key!("order:{id}")?.to_string()`"#,
            ),
            (r#"concat!("order:", "{id}")"#, whole),
            (r#"custom!(id, "order:<id>")"#, whole),
            (
                r#"f("<self.shop>:<id:04>:<r#type>")"#,
                r#"`distlock::key!("<self.shop>:<id:04>:<r#type>")?.to_string()`"#,
            ),
            (
                r#"f("\"<id>\"")"#,
                r#"`distlock::key!("\"<id>\"")?.to_string()`"#,
            ),
            (
                r#"f("{{<id>}}")"#,
                r#"`distlock::key!("{{<id>}}")?.to_string()`"#,
            ),
        ];
        for (key, replacement) in table {
            assert_eq!(told(key)?, [replacement], "`{key}`");
        }
        Ok(())
    }

    #[test]
    fn filled_placeholders_and_unknown_names_are_ignored() -> syn::Result<()> {
        let keys = [
            r#"format!("order:{id}")"#,
            r#"format!("{kind} <{id}>")"#,
            r#"format!("<id>{id}</id>")"#,
            r#"format!("{:<5}:{:>5}", id, kind)"#,
            r#"custom!("order:{id}")"#,
            r#"TEMPLATE.replace("<id>", &id.to_string())"#,
            r#"id.to_string() + "<none>" + "{}" + "<" + "a < b""#,
            r#"order.get("id")"#,
        ];
        for key in keys {
            assert_eq!(told(key)?, [""; 0], "`{key}`");
        }
        Ok(())
    }
}
