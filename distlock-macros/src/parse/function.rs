//! Parses the annotated function, and rejects items that can't be locked.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{ToTokens, TokenStreamExt, quote};
use syn::ext::IdentExt;
use syn::parse::{Parse, ParseStream};
use syn::{
    AttrStyle, Attribute, Error, LitStr, Pat, Signature, Token, Type, Visibility, braced, token,
};

use crate::syntax::returning::{self, Shape};
use crate::syntax::{hygiene, params, types};

/// The annotated function.
pub(crate) struct Function {
    pub(crate) shape: Shape,
    pub(crate) attrs: Vec<Attribute>,
    pub(crate) vis: Visibility,
    pub(crate) sig: Signature,
    pub(crate) brace: token::Brace,
    /// The body without its braces. We store it as unparsed tokens, because the expansion rarely
    /// needs to inspect its syntax.
    pub(crate) body: TokenStream,
    /// The parameter patterns that `#[async_trait]` has moved into the body, each with the name
    /// that replaces it in the signature.
    pub(crate) hidden: Vec<(Ident, Pat)>,
}

/// A variable that a parameter binds.
pub(crate) struct Binding {
    pub(crate) name: Ident,
    /// The variable's type, if the signature shows it.
    pub(crate) ty: Option<Type>,
    /// The type of the whole parameter, such as `Json<Order>` for `Json(order)`.
    pub(crate) declared: Type,
    /// The attributes of the parameter.
    pub(crate) attrs: Vec<Attribute>,
    /// The `#[cfg]` attributes among `attrs`.
    pub(crate) conditions: Vec<Attribute>,
}

impl Parse for Function {
    fn parse(input: ParseStream<'_>) -> syn::Result<Self> {
        let mut attrs = Attribute::parse_outer(input)?;

        let start = input.fork();
        let vis = input.parse()?;
        if !starts_function(input) {
            return Err(start.error(
                "this attribute can only be applied to functions; put it on each `async fn` that \
                 you want to lock",
            ));
        }

        let sig: Signature = input.parse()?;
        let shape = lockable(&sig, input)?;

        let body;
        let brace = braced!(body in input);
        let inner = Attribute::parse_inner(&body)?;
        attrs.extend(inner.into_iter().map(outer));
        let body = body.parse()?;

        let hidden = if shape.returns_future() {
            returning::hidden_patterns(&sig, &body)
        } else {
            Vec::new()
        };

        Ok(Self {
            shape,
            attrs,
            vis,
            sig,
            brace,
            body,
            hidden,
        })
    }
}

impl ToTokens for Function {
    fn to_tokens(&self, tokens: &mut TokenStream) {
        let Self {
            attrs,
            vis,
            sig,
            brace,
            body,
            ..
        } = self;

        tokens.append_all(attrs);
        vis.to_tokens(tokens);
        sig.to_tokens(tokens);
        brace.surround(tokens, |tokens| body.to_tokens(tokens));
    }
}

impl Function {
    /// Returns the variables that the parameters bind, which the attribute's arguments may use.
    pub(crate) fn names(&self) -> Vec<String> {
        self.bindings().map(|name| name.to_string()).collect()
    }

    /// Returns the variables that the user's parameters bind, in their order.
    pub(crate) fn parameters(&self) -> Vec<Binding> {
        let mut bindings = Vec::new();
        for typed in params::typed(&self.sig) {
            let mut typed = typed.clone();
            let is_replaced =
                |(name, _): &&(Ident, Pat)| params::bindings(&typed.pat) == [name.clone()];
            if let Some((_, pattern)) = self.hidden.iter().find(is_replaced) {
                *typed.pat = pattern.clone();
            }

            let conditions = typed
                .attrs
                .iter()
                .filter(|attr| attr.path().is_ident("cfg"));
            let mut names = params::certain_bindings(&typed);
            // Skip the names that `#[async_trait]` generates for `_` parameters.
            names.retain(|name| !name.to_string().starts_with("__arg"));

            bindings.extend(names.into_iter().map(|name| Binding {
                ty: types::of_variable(&name, &typed.pat, &typed.ty).cloned(),
                declared: (*typed.ty).clone(),
                name,
                attrs: typed.attrs.clone(),
                conditions: conditions.clone().cloned().collect(),
            }));
        }

        bindings
    }

    fn bindings(&self) -> impl Iterator<Item = Ident> {
        let params = params::typed(&self.sig).flat_map(params::certain_bindings);
        let hidden = self
            .hidden
            .iter()
            .flat_map(|(_, pat)| params::bindings(pat));
        params.chain(hidden.filter(|name| !params::is_capital(name)))
    }

    /// Returns whether another attribute macro is below ours, and so receives our output.
    pub(crate) fn has_foreign_attribute(&self) -> bool {
        self.attrs.iter().any(is_foreign)
    }

    /// Returns the parameters that another attribute macro might use: all of them if there is such
    /// a macro below ours, and none otherwise.
    pub(crate) fn used_by_others(&self) -> TokenStream {
        if !self.has_foreign_attribute() {
            return TokenStream::new();
        }

        let names = self.bindings();
        quote!(#(#names),*)
    }

    /// Returns whether several parameters have this name, so that only macro hygiene tells them
    /// apart.
    pub(crate) fn is_ambiguous(&self, name: &str) -> bool {
        // Ignore parameters with `#[cfg]`, which may share a name because only one is compiled in.
        let kept = params::typed(&self.sig)
            .filter(|typed| !typed.attrs.iter().any(|attr| attr.path().is_ident("cfg")));
        kept.flat_map(params::certain_bindings)
            .filter(|binding| binding == name)
            .count()
            > 1
    }

    /// Makes the identifiers in `tokens` refer to the parameters of the same names. See
    /// [`hygiene::resolved`].
    pub(crate) fn resolve(&self, tokens: TokenStream, place: Span) -> TokenStream {
        let mut names: Vec<Ident> = self.bindings().collect();
        if let Some(receiver) = self.sig.receiver() {
            names.push(Ident::new("self", receiver.self_token.span));
        }
        hygiene::resolved(tokens, &names, place)
    }

    /// Returns whether the function has a parameter other than `self`.
    pub(crate) fn has_params(&self) -> bool {
        params::typed(&self.sig).next().is_some()
    }

    /// Returns whether `name` is a const generic of the function.
    pub(crate) fn has_generic(&self, name: &str) -> bool {
        let mut consts = self.sig.generics.const_params();
        consts.any(|param| param.ident == name)
    }

    pub(crate) fn name(&self) -> Ident {
        self.sig.ident.unraw()
    }
}

/// Returns whether the last segment of the attribute's path is `name`.
pub(crate) fn is_called(attr: &Attribute, name: &str) -> bool {
    attr.path()
        .segments
        .last()
        .is_some_and(|last| last.ident == name)
}

/// Turns an inner attribute into an outer one. The body becomes a nested block, where inner
/// attributes aren't allowed.
fn outer(attr: Attribute) -> Attribute {
    Attribute {
        style: AttrStyle::Outer,
        ..attr
    }
}

/// Returns whether the attribute may be a macro that adds code. We only see the macros below our
/// attribute, because those above it have already been expanded.
fn is_foreign(attr: &Attribute) -> bool {
    const BUILT_IN: &[&str] = &[
        "allow",
        "cfg",
        "clippy",
        "cold",
        "deny",
        "deprecated",
        "diagnostic",
        "doc",
        "expect",
        "forbid",
        "inline",
        "must_use",
        "rustfmt",
        "target_feature",
        "track_caller",
        "warn",
    ];

    attr.path()
        .segments
        .first()
        .is_some_and(|first| BUILT_IN.iter().all(|name| first.ident != name))
}

/// Returns whether `[const] [async] [unsafe] [extern ["abi"]] fn` follows.
fn starts_function(input: ParseStream<'_>) -> bool {
    // These calls only advance the fork past each optional token, so their results are ignored.
    let input = input.fork();
    let _ = input.parse::<Option<Token![const]>>();
    let _ = input.parse::<Option<Token![async]>>();
    let _ = input.parse::<Option<Token![unsafe]>>();
    if let Ok(Some(_)) = input.parse::<Option<Token![extern]>>() {
        let _ = input.parse::<Option<LitStr>>();
    }

    input.peek(Token![fn])
}

/// Returns the function's shape, or the reason why it can't be locked.
fn lockable(sig: &Signature, rest: ParseStream<'_>) -> syn::Result<Shape> {
    let name = &sig.ident;
    if let Some(constness) = &sig.constness {
        let message = "a `const fn` can't wait for a lock; remove `const`";
        return Err(Error::new_spanned(constness, message));
    }

    if let Some(abi) = &sig.abi {
        let message = format!(
            "an `extern` function can't be locked; move the work into a locked Rust function, and \
             call that function from `{name}`"
        );
        return Err(Error::new_spanned(abi, message));
    }

    if rest.peek(Token![;]) {
        let message =
            format!("`{name}` has no body to lock; put the attribute on its implementations");
        return Err(Error::new_spanned(sig.fn_token, message));
    }

    Ok(Shape::of(sig))
}

/// Returns a specific error if `item` was generated by mockall's `#[automock]`, which copies a
/// method's attributes to the items that it generates.
pub(crate) fn mocked(item: &TokenStream) -> Option<Error> {
    let text = item.to_string();
    // Look for items such as `fn expect_pay(&mut self) -> &mut __mock_MockShop::__pay::Expectation`
    // and `mod __pay { use ::mockall::..; .. }`
    if !text.contains("__mock_") && !text.contains("mockall") {
        return None;
    }

    let message = "`#[automock]` can't mock a method that has `#[distributed_lock]`; remove \
                   `#[automock]`, and declare the mock with `mockall::mock!`";
    Some(Error::new(Span::call_site(), message))
}

#[cfg(test)]
mod tests {
    use quote::quote;

    use super::{Function, mocked};

    fn refusal(item: proc_macro2::TokenStream) -> String {
        match syn::parse2::<Function>(item) {
            Ok(_) => String::new(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn unsupported_items_are_rejected_with_an_explanation() {
        let table = [
            (
                quote!(
                    struct S;
                ),
                "only be applied to functions",
            ),
            (quote!(unsafe impl S {}), "only be applied to functions"),
            (
                quote!(
                    const X: u8 = 1;
                ),
                "only be applied to functions",
            ),
            (
                quote!(
                    const fn f() {}
                ),
                "a `const fn`",
            ),
            (
                quote!(
                    extern "C" fn f() {}
                ),
                "an `extern` function",
            ),
            (
                quote!(
                    async fn f();
                ),
                "no body to lock",
            ),
        ];
        for (item, part) in table {
            let message = refusal(item.clone());
            assert!(message.contains(part), "`{item}`: {message}");
        }
    }

    #[test]
    fn generated_mock_items_are_distinguished_from_real_methods() {
        let mocks = [
            quote!(
                pub fn expect_pay(&mut self) -> &mut __mock_MockShop::__pay::Expectation {
                    self.pay.expect()
                }
            ),
            quote!(
                pub mod __pay {
                    use ::mockall::CaseTreeExt;
                }
            ),
        ];
        for mock in mocks {
            assert!(mocked(&mock).is_some(), "`{mock}`");
        }
        assert!(
            mocked(&quote!(
                fn expect_pay(&self) {}
            ))
            .is_none()
        );
    }

    #[test]
    fn inner_attributes_are_moved_to_the_function() -> syn::Result<()> {
        let item = quote!(
            #[doc = "out"]
            pub(crate) async unsafe fn f() {
                #![allow(unused)]
                1;
            }
        );
        let function: Function = syn::parse2(item)?;
        assert_eq!(function.attrs.len(), 2);
        assert_eq!(function.body.to_string(), "1 ;");
        Ok(())
    }

    #[test]
    fn parameter_names_include_every_pattern_binding() -> syn::Result<()> {
        let item = quote!(
            async fn f(
                &self,
                mut a: A,
                (b, _): B,
                C {
                    d,
                    e: [f, .., ref g],
                }: C,
                h @ I(j): I,
                r#type: u8,
                _: K,
            ) {
            }
        );
        let function: Function = syn::parse2(item)?;
        let names = ["a", "b", "d", "f", "g", "h", "j", "r#type"];
        assert_eq!(function.names(), names);
        Ok(())
    }
}
