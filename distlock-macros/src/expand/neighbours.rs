//! Lets an attribute below ours see the function as the user wrote it.
//!
//! Such an attribute receives our output. We normally replace each pattern in the signature with a
//! name, so that we can move the whole argument into the body. `#[instrument]` would then log the
//! parts that the pattern left out.
//!
//! To avoid this, the patterns stay in place if the function has a foreign attribute, and only
//! their bindings are moved. Where that isn't enough, `#[instrument]` is expanded before our
//! attribute, and any other attribute causes a warning.
//!
//! Users can observe these effects:
//!
//! - If a pattern stays in place, the part that it ignores, such as the `Guard` in
//!   `(id, _): (u64, Guard)`, is dropped only after the lock is released.
//! - If `#[instrument]` is expanded first, its span starts only after the lock is acquired. In an
//!   `#[async_trait]` or a function that returns a future, this happens regardless of the order of
//!   the attributes.
//! - Coverage reports omit a function's body if `#[instrument]` is above `#[distributed_lock]` or
//!   on a scheduled job.
//! - On a scheduled job, `#[instrument]` creates one span for each run. However, all runs share one
//!   span if the job takes `self` by value, rather than as `&self` or `Arc<Self>`.

use proc_macro2::{Delimiter, Group, Span, TokenStream, TokenTree};
use quote::{TokenStreamExt, quote};
use syn::spanned::Spanned;
use syn::{Attribute, Pat, Path};

use crate::check::{Spec, detach};
use crate::expand::warnings::warning;
use crate::parse::function::{Function, is_called};
use crate::syntax::params::{self, Param};

/// A predicate that says whether a pattern's whole argument has to move into the body, and not only
/// its bindings.
type NeedsWhole = fn(&Pat) -> bool;

/// Returns the predicate that decides which arguments must move into a locked function's body
/// whole.
///
/// With `on_drop = finish`, the body can outlive its caller. It must then also own the parts of an
/// argument that a pattern ignores or borrows, such as a guard or a temporary file.
pub(crate) fn needs_whole_for(spec: &Spec) -> NeedsWhole {
    if detach::requested(spec).is_some() {
        params::is_partial
    } else {
        |_| false
    }
}

// Input:
//     #[distributed_lock(ARGS)] #[instrument(parent = span)] async fn pay(span: &Span) { .. }
//
// Output:
//     #[instrument(parent = span)] #[::distlock::distributed_lock(ARGS)]
//     async fn pay(span: &Span) { .. }
//
/// Moves `#[instrument]` above our attribute if `is_needed` returns `true`, so that the compiler
/// expands `#[instrument]` first and then invokes our macro again. `ours` is our attribute's path.
/// Returns `None` if the order is unchanged.
pub(crate) fn reordered(
    item: TokenStream,
    mut ours: TokenStream,
    args: TokenStream,
    is_needed: impl FnOnce(&Function, &Attribute) -> bool,
) -> Option<TokenStream> {
    let mut function: Function = syn::parse2(item).ok()?;
    let index = function
        .attrs
        .iter()
        .position(|attr| is_called(attr, "instrument"))?;
    let instrument = function.attrs.remove(index);

    ours.append(Group::new(Delimiter::Parenthesis, args));
    is_needed(&function, &instrument).then(|| quote!(#instrument #[#ours] #function))
}

/// Returns whether `instrument` must be expanded before the lock attribute `spec`, because it
/// wouldn't work on our output.
pub(crate) fn must_come_first(function: &Function, instrument: &Attribute, spec: &Spec) -> bool {
    // `#[instrument]` finds a returned future only in a final `async` block, which our output
    // doesn't have.
    function.shape.returns_future()
        || moves_an_argument(instrument)
        || pattern_that_cannot_stay(function, needs_whole_for(spec)).is_some()
}

/// Returns whether `#[instrument]` has `parent` or `follows_from`, which may move a parameter.
fn moves_an_argument(instrument: &Attribute) -> bool {
    let arguments = instrument
        .meta
        .require_list()
        .map_or_default(|list| list.tokens.clone());

    arguments.into_iter().any(
        |token| matches!(token, TokenTree::Ident(it) if it == "parent" || it == "follows_from"),
    )
}

/// Returns the span of the first pattern of an `async fn` that has to be replaced by a name.
fn pattern_that_cannot_stay(function: &Function, needs_whole: NeedsWhole) -> Option<Span> {
    function.sig.asyncness?;
    params::typed(&function.sig)
        .find(|typed| needs_whole(&typed.pat))
        .map(|typed| typed.pat.span())
}

/// Rewrites the signature, and returns the parameters that move into the body. Also returns code
/// that emits a warning if a foreign attribute will see generated names in place of patterns.
pub(crate) fn params(
    function: &mut Function,
    krate: &Path,
    needs_whole: NeedsWhole,
) -> (Vec<Param>, TokenStream) {
    let place = pattern_that_cannot_stay(function, needs_whole);
    match (function.has_foreign_attribute(), place) {
        (false, _) => (params::name_all(&mut function.sig), TokenStream::new()),
        (true, None) => (params::bind_all(&mut function.sig), TokenStream::new()),
        (true, Some(place)) => {
            let warning = warning(krate, "pattern_is_hidden", place, &[]);
            (params::name_all(&mut function.sig), warning)
        }
    }
}
