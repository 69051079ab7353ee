use proc_macro2::TokenStream;
use quote::{ToTokens, format_ident, quote};
use syn::Signature;

use super::{Shape, bind_lease, hidden_patterns, output};

fn shown(sig: TokenStream) -> syn::Result<Option<(Shape, String)>> {
    let sig: Signature = syn::parse2(sig)?;
    let output = output(&sig).map_or_default(|ty| ty.to_token_stream().to_string());
    Ok(Some((Shape::of(&sig), output)).filter(|(shape, _)| *shape != Shape::Blocking))
}

#[test]
fn futures_are_recognized_by_their_return_type() -> syn::Result<()> {
    let table = [
        (quote!(async fn f() -> T), Some(Shape::Async)),
        (
            quote!(fn f() -> impl Future<Output = T>),
            Some(Shape::Opaque),
        ),
        (
            quote!(fn f() -> impl Send + 'a + std::future::Future<Output = T> + use<'a>),
            Some(Shape::Opaque),
        ),
        (
            quote!(fn f() -> (impl Future<Output = T>)),
            Some(Shape::Opaque),
        ),
        (
            quote!(fn f() -> Pin<Box<dyn Future<Output = T>>>),
            Some(Shape::Boxed),
        ),
        (
            quote!(fn f() -> ::core::pin::Pin<Box<dyn ::core::future::Future<Output = T> + Send>>),
            Some(Shape::Boxed),
        ),
        (
            quote!(fn f() -> Pin<Box<impl Future<Output = T>>>),
            Some(Shape::Boxed),
        ),
        (
            quote!(fn f() -> futures::future::BoxFuture<'static, T>),
            Some(Shape::Boxed),
        ),
        (quote!(fn f() -> LocalBoxFuture<'_, T>), Some(Shape::Boxed)),
        (quote!(fn f()), None),
        (quote!(fn f() -> T), None),
        (quote!(fn f() -> impl Iterator<Item = T>), None),
        (quote!(fn f() -> impl Future), None),
        (quote!(fn f() -> Pin<&mut dyn Future<Output = T>>), None),
        (quote!(fn f() -> Box<dyn Future<Output = T> + Unpin>), None),
    ];
    for (sig, shape) in table {
        let expected = shape.map(|shape| (shape, "T".to_owned()));
        assert_eq!(shown(sig.clone())?, expected, "`{sig}`");
    }
    Ok(())
}

#[test]
fn the_lease_is_bound_in_the_outermost_async_blocks_that_mention_it() {
    let table = [
        (
            quote!(async { lease }),
            quote!(
                ({
                    let __distlock_lease0 = __distlock_lease0.again();
                    async {
                        let lease = __distlock_lease0.get();
                        lease
                    }
                })
            ),
        ),
        (
            quote!(if a { return Box::pin(async move { f!("{lease}") }); } Box::pin(async move { lease })),
            quote!(
                if a {
                    return Box::pin(({
                        let __distlock_lease0 = __distlock_lease0.again();
                        async move { let lease = __distlock_lease0.get(); f!("{lease}") }
                    }));
                }
                Box::pin(({
                    let __distlock_lease1 = __distlock_lease1.again();
                    async move { let lease = __distlock_lease1.get(); lease }
                }))
            ),
        ),
        (
            quote!(async move {
                let a = async { lease.a() };
                a
            }),
            quote!(
                ({
                    let __distlock_lease0 = __distlock_lease0.again();
                    async move {
                        let lease = __distlock_lease0.get();
                        let a = async { lease.a() };
                        a
                    }
                })
            ),
        ),
        (quote!(f(lease, async { 1 })), quote!(f(lease, async { 1 }))),
        (
            quote!(async move |lease| { lease }),
            quote!(async move |lease| { lease }),
        ),
    ];
    for (body, bound) in table {
        let (body, _) = bind_lease(
            body,
            &format_ident!("lease"),
            &|source| quote!(#source.get()),
        );
        assert_eq!(body.to_string(), bound.to_string());
    }
}

#[test]
fn patterns_that_async_trait_moved_into_the_body_are_found() -> syn::Result<()> {
    let sig: Signature = syn::parse2(quote!(fn f(a: A, __arg1: B, __arg2: C, __arg3: D) -> E))?;
    let inner = quote! {
        let a = a;
        let (b, _) = { let __arg1 = __arg1; __arg1 };
        let __arg2 = __arg2;
        let c = other(__arg3);
    };
    let around = quote!(Box::pin(async move { let future = async move { #inner }; Instrument::instrument(future).await }));
    for body in [quote!(Box::pin(async move { #inner })), around] {
        let hidden = hidden_patterns(&sig, &body).into_iter();
        let hidden: Vec<String> = hidden
            .map(|(name, pat)| format!("{name}: {}", pat.to_token_stream()))
            .collect();
        assert_eq!(hidden, ["__arg1: (b , _)", "__arg2: __arg2"]);
    }
    Ok(())
}
