//! Checks the `blocking` flag.
//!
//! A synchronous function must have this flag. Otherwise, a forgotten `async` would silently block
//! a worker thread.

use quote::ToTokens;
use syn::ReturnType;

use crate::kind::Kind;
use crate::parse::args::Args;
use crate::parse::function::Function;
use crate::parse::words::{ON_LOST, Word};
use crate::syntax::returning::Shape;

/// Checks that `blocking` is given if and only if the function is synchronous.
pub(crate) fn check(args: &mut Args, function: &Function, kind: Kind) {
    let name = &function.sig.ident;
    let ours = kind.name();
    if function.shape != Shape::Blocking {
        args.reject(
            "blocking",
            format!(
                "`blocking` is only for synchronous functions, but `{name}` is async; remove \
                 `blocking`. To wait for a busy lock, set `wait`"
            ),
        );
    } else if args.name("blocking").is_some() {
        cannot_be_stopped(args);
    } else if !args.is_present("blocking") {
        let message = if seems_future(&function.sig.output) {
            format!(
                "this return type looks like a future, but distlock doesn't recognize it; write \
                 `async fn {name}`, or return `impl Future<Output = ..>`, \
                 `Pin<Box<dyn Future<Output = ..>>>` or `BoxFuture<..>`. If the type isn't a \
                 future, add `blocking`"
            )
        } else {
            format!(
                "expected an async function; write `async fn {name}`, or add `blocking` to the \
                 attribute to lock a synchronous function. If the function is already async, \
                 another attribute has rewritten it, so move `#[{ours}(..)]` above that attribute"
            )
        };
        args.errors.at(&function.sig.fn_token, message);
    }
}

/// Rejects the options that assume that the body can be cancelled.
fn cannot_be_stopped(args: &mut Args) {
    args.reject(
        "on_drop",
        "a `blocking` call can't be dropped and always runs to completion; remove `on_drop`",
    );
    args.invalidate("on_drop");

    if let Some(on_lost) = args.value("on_lost")
        && ON_LOST.parse(&on_lost) == Ok(Word::Cancel)
    {
        let message = "a `blocking` function can't be cancelled; remove `on_lost`, add \
                       `lease = lease`, and call `lease.ensure_held()?` between steps to check \
                       that the lock is still held";
        args.errors.at(&on_lost, message);
    }
}

/// Returns whether the return type looks like a future that `Shape` didn't recognize. This is only
/// used to choose the error message.
fn seems_future(output: &ReturnType) -> bool {
    let text = output.to_token_stream().to_string();
    ["Fut", "Pin <", "Ready <", "JoinHandle <"]
        .iter()
        .any(|part| text.contains(part))
}

#[cfg(test)]
mod tests {
    use quote::quote;

    #[test]
    fn unsupported_future_types_are_rejected_with_advice() {
        let types = [
            quote!(Pin<&'static mut dyn Future<Output = ()>>),
            quote!(FutureOf<u8>),
            quote!(std::future::Ready<u8>),
            quote!(JoinHandle<()>),
            quote!(Box<dyn Future<Output = u8> + Unpin>),
        ];
        for ty in types {
            let message = crate::attribute(
                super::Kind::Lock,
                quote!(key = "k"),
                quote!(fn f() -> #ty {}),
            )
            .to_string();
            assert!(
                message.contains("return type looks like a future"),
                "`{ty}`: {message}"
            );
        }
    }
}
