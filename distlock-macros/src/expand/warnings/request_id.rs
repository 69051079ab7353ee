//! Detects a request ID that follows another value in a key, as in `"order:<id>:<request_id>"`.
//!
//! A request ID that comes first is ignored, because it is probably the client's idempotency key.

use proc_macro2::{Literal, Span, TokenStream, TokenTree};
use quote::ToTokens;
use syn::Expr;
use syn::spanned::Spanned;

use crate::check::key::{Key, Keys};
use crate::parse::function::Function;
use crate::parse::template::{Piece, placeholders};
use crate::syntax::naming::REQUEST_IDS;

/// Returns the location of the first key in which a request ID follows another value.
pub(super) fn in_keys(keys: &Keys, function: &Function) -> Option<Span> {
    keys.each().iter().find_map(|key| match key {
        Key::Template(pieces) => in_template(pieces),
        Key::Expression(expr) => in_expression(expr, function),
    })
}

fn in_template(pieces: &[Piece]) -> Option<Span> {
    let found = placeholders(pieces).skip(1).find(|placeholder| {
        let last_token = placeholder.expr.to_token_stream().into_iter().last();
        last_token.is_some_and(|name| REQUEST_IDS.contains(&name.to_string().as_str()))
    })?;
    Some(Span::call_site().located_at(found.format.span()))
}

fn in_expression(expr: &Expr, function: &Function) -> Option<Span> {
    let mut values = Values::default();
    values.read(expr.to_token_stream(), &function.names());

    let mut names = values.0.iter().flatten();
    let is_request_id = |name: &String| REQUEST_IDS.contains(&name.as_str());
    let is_later = !is_request_id(names.next()?) && names.any(is_request_id);
    is_later.then(|| expr.span())
}

/// The names of the values in a key expression, in the order they appear in the key. `None` stands
/// for a `{}` in a format string whose argument hasn't been scanned yet.
#[derive(Default)]
struct Values(Vec<Option<String>>);

impl Values {
    fn read(&mut self, tokens: TokenStream, parameters: &[String]) {
        let tokens = Vec::from_iter(tokens);
        let mut rest = tokens.as_slice();
        while let [token, after @ ..] = rest {
            rest = after;

            match token {
                TokenTree::Group(group) => self.read(group.stream(), parameters),
                TokenTree::Literal(text) => self.read_format_string(text),
                TokenTree::Ident(name) if parameters.iter().any(|known| name == known) => {
                    let name = last_field(&mut rest).unwrap_or_else(|| name.to_string());
                    self.add_argument(name);
                }
                // Only record fields of `self`. In `self.key_for(request_id)`, `self` isn't part of
                // the key.
                TokenTree::Ident(name) if name == "self" => {
                    if let Some(field) = last_field(&mut rest) {
                        self.add_argument(field);
                    }
                }
                _ => {}
            }
        }
    }

    fn read_format_string(&mut self, text: &Literal) {
        let text = text.to_string().replace("{{", "");
        for placeholder in text.split('{').skip(1) {
            let name = placeholder.split([':', '}']).next().unwrap_or_default();
            let is_positional = name.bytes().all(|byte| byte.is_ascii_digit());
            self.0.push((!is_positional).then(|| name.to_owned()));
        }
    }

    fn add_argument(&mut self, name: String) {
        match self.0.iter_mut().find(|value| value.is_none()) {
            Some(placeholder) => *placeholder = Some(name),
            None => self.0.push(Some(name)),
        }
    }
}

/// Consumes the fields at the start of `tokens`, as in `.header.request_id`, and returns the last.
fn last_field(tokens: &mut &[TokenTree]) -> Option<String> {
    let mut last = None;
    while let [TokenTree::Punct(dot), TokenTree::Ident(name), after @ ..] = tokens
        && dot.as_char() == '.'
        && !matches!(after.first(), Some(TokenTree::Group(_)))
    {
        last = Some(name.to_string());
        *tokens = after;
    }

    last
}

#[cfg(test)]
mod tests {
    use proc_macro2::Span;

    use super::{in_expression, in_template};
    use crate::parse::template;

    #[test]
    fn only_the_last_name_in_a_placeholder_is_checked() {
        for (key, is_found) in [
            ("order:<id>:<request_id>", true),
            ("order:{id}:{request_id:x}", true),
            ("order:{id}:{req.head.request_id:.8}", true),
            ("order:{request_id:x}", false),
            ("order:{id}:{refund_request_id:x}", false),
            ("order:{id}:{request_id.order}", false),
        ] {
            let (pieces, problems) = template::parse(key, Span::call_site());
            assert!(problems.is_empty(), "{key}: {problems:?}");
            assert_eq!(in_template(&pieces).is_some(), is_found, "{key}");
        }
    }

    #[test]
    fn a_request_id_is_flagged_only_after_another_value() -> syn::Result<()> {
        let function = syn::parse_str("async fn f(&self, id: u64, request_id: u64, req: Req) {}")?;
        let table = [
            (r#"format!("order:{id}:{request_id}")"#, true),
            (r#"format!("order:{}:{}", id, request_id)"#, true),
            (r#"format!("order:{}:{request_id:x}", self.id)"#, true),
            (r#"format!("order:{id}:{}", req.head.request_id)"#, true),
            (
                r#"[id.to_string(), request_id.to_string()].join(":")"#,
                true,
            ),
            ("self.key_for(&request_id)", false),
            (r#"format!("{request_id}", request_id = request_id)"#, false),
            (r#"format!("order:{request_id}")"#, false),
            (r#"format!("order:{}", req.request_id)"#, false),
            (r#"format!("{{order}}:{request_id}")"#, false),
            (r#"format!("step:{}:{id}", request_id)"#, false),
            (r#"format!("order:{id}:{}", req.refund_request_id)"#, false),
        ];

        for (key, is_found) in table {
            let found = in_expression(&syn::parse_str(key)?, &function);
            assert_eq!(found.is_some(), is_found, "{key}");
        }
        Ok(())
    }
}
