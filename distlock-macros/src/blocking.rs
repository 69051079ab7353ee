//! `blocking`: a synchronous function has to say so, or a forgotten `async` would block a worker thread.

use quote::ToTokens;
use syn::{Expr, ReturnType};

use crate::args::{Args, Slot};
use crate::function::Function;
use crate::returning::Shape;
use crate::words::{self, Word};

pub(crate) fn check(args: &mut Args, function: &Function) {
    let name = &function.sig.ident;
    match (&args.blocking, function.shape) {
        (Slot::Empty, Shape::Blocking) if seems_future(&function.sig.output) => {
            let message = format!(
                "a function that returns its future must say so in its return type; write `async fn {name}`, or return \
                 `impl Future<Output = ..>`, `Pin<Box<dyn Future<Output = ..>>>` or `BoxFuture<..>`; if it returns no future, add `blocking`"
            );
            args.mistakes.under(&function.sig.fn_token, message);
        }
        (Slot::Empty, Shape::Blocking) => {
            let message = format!(
                "only an `async fn` can wait for a lock without blocking; write `async fn {name}`, or add `blocking` to the \
                 attribute if it is synchronous; if it is async already, move `#[distributed_lock(..)]` above the other \
                 attribute, which has changed it"
            );
            args.mistakes.under(&function.sig.fn_token, message);
        }
        (Slot::Filled(_), Shape::Blocking) => cannot_be_stopped(args),
        (Slot::Filled(blocking), _) => {
            args.mistakes.under(
                &blocking.name,
                format!("`blocking` is for a synchronous function, and `{name}` is async; remove it"),
            );
        }
        _ => {}
    }
}

fn cannot_be_stopped(args: &mut Args) {
    if let Some(on_drop) = std::mem::take(&mut args.on_drop).given() {
        args.mistakes
            .under(&on_drop.name, "a `blocking` call can't be dropped, and always runs to its end; remove `on_drop`");
    }
    let cancels = |value: &Expr| matches!(words::on_lost(value), Ok(Word::Cancel));
    if let Slot::Filled(on_lost) = &args.on_lost
        && cancels(&on_lost.value)
    {
        let message = "nothing can stop a `blocking` function; remove `on_lost`, add `lease = lease`, and call `lease.ensure_held()?` \
                       between its steps";
        args.mistakes.under(&on_lost.value, message);
    }
}

/// Whether the type looks like a future, but like none that is known.
fn seems_future(output: &ReturnType) -> bool {
    let text = output.to_token_stream().to_string();
    ["Fut", "Pin <", "Ready <", "JoinHandle <"].iter().any(|part| text.contains(part))
}

#[cfg(test)]
mod tests {
    use quote::quote;

    #[test]
    fn futures_that_are_not_known_are_refused_with_what_to_do() {
        let types = [
            quote!(Pin<&'static mut dyn Future<Output = ()>>),
            quote!(FutureOf<u8>),
            quote!(std::future::Ready<u8>),
            quote!(JoinHandle<()>),
            quote!(Box<dyn Future<Output = u8> + Unpin>),
        ];
        for ty in types {
            let message = crate::attribute(quote!(key = "k"), quote!(fn f() -> #ty {})).to_string();
            assert!(message.contains("say so in its return type"), "`{ty}`: {message}");
        }
    }
}
