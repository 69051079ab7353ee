//! Inspects the types in a signature.
//!
//! A macro sees only how a type is written, so type aliases aren't recognized.

use proc_macro2::Ident;
use syn::punctuated::Punctuated;
use syn::{
    GenericArgument, Pat, Path, PathArguments, PathSegment, Receiver, ReceiverKind, Token, Type,
    TypeInfer, TypeParamBound,
};

// Input:
//     Result<impl Iterator<Item = u8>, Error>
//
// Output:
//     Result<_, Error>
//
/// Replaces every `impl Trait` with `_`, because it can't be named inside the function.
pub(crate) fn erase_impl_traits(ty: &mut Type) {
    each(ty, &mut |ty| {
        if let Type::ImplTrait(opaque) = ty {
            *ty = Type::Infer(TypeInfer {
                attrs: Vec::new(),
                underscore_token: Token![_](opaque.impl_token.span),
            });
        }
    });
}

// Input:
//     Result<(Receipt, JoinHandle<()>), Error>
//
// Output:
//     JoinHandle
//
/// Returns the name of a type or trait in `ty` whose work may continue after the function has
/// returned.
///
/// An HTTP `Body` isn't on the lists below, so the attribute accepts it even though it may stream.
pub(crate) fn unfinished_work(ty: &Type) -> Option<Ident> {
    const TYPES: &[&str] = &[
        "JoinHandle",
        "JoinSet",
        "BoxFuture",
        "LocalBoxFuture",
        "BoxStream",
        "LocalBoxStream",
        "FuturesOrdered",
        "FuturesUnordered",
    ];
    const TRAITS: &[&str] = &[
        "Future",
        "FusedFuture",
        "TryFuture",
        "Stream",
        "FusedStream",
        "TryStream",
    ];

    parts(ty).iter().find_map(|ty| {
        let of_type = last_segment(ty).filter(|last| is_one_of(last, TYPES));
        let last = of_type.or_else(|| traits(ty).find(|last| is_one_of(last, TRAITS)))?;
        Some(last.ident.clone())
    })
}

fn is_one_of(segment: &PathSegment, names: &[&str]) -> bool {
    names.iter().any(|name| segment.ident == name)
}

/// Returns the type without parentheses, and without the invisible groups of `macro_rules!`.
pub(crate) fn bare(ty: &Type) -> &Type {
    match ty {
        Type::Group(group) => bare(&group.elem),
        Type::Paren(paren) => bare(&paren.elem),
        ty => ty,
    }
}

/// Returns the last segment, if the type is a path.
pub(crate) fn last_segment(ty: &Type) -> Option<&PathSegment> {
    let Type::Path(ty) = ty else { return None };
    ty.path.segments.last()
}

/// Returns the last segment of each trait bound, if the type is an `impl Trait` or a `dyn Trait`.
pub(crate) fn traits(ty: &Type) -> impl Iterator<Item = &PathSegment> {
    let bounds = match ty {
        Type::ImplTrait(opaque) => Some(&opaque.bounds),
        Type::TraitObject(object) => Some(&object.bounds),
        _ => None,
    };
    bounds
        .into_iter()
        .flatten()
        .filter_map(|bound| match bound {
            TypeParamBound::Trait(bound) => bound.path.segments.last(),
            _ => None,
        })
}

/// Returns the generic arguments in angle brackets.
pub(crate) fn arguments(segment: &PathSegment) -> impl Iterator<Item = &GenericArgument> {
    let arguments = match &segment.arguments {
        PathArguments::AngleBracketed(arguments) => Some(&arguments.args),
        _ => None,
    };
    arguments.into_iter().flatten()
}

// Input:
//     Option<&mut sqlx::Transaction<'_, Postgres>>
//
// Output:
//     Transaction
//
/// Returns the name of a database transaction in `ty` that is behind a reference, an `Arc` or an
/// `Rc`. An owned transaction doesn't count, because the function has to commit it itself.
pub(crate) fn transaction(ty: &Type) -> Option<Ident> {
    let is_pointer = |ty: &Type| {
        matches!(ty, Type::Reference(_))
            || last_segment(ty).is_some_and(|last| is_one_of(last, &["Arc", "Rc"]))
    };

    let parts = parts(ty);
    let shared = parts.iter().skip_while(|ty| !is_pointer(ty));
    shared
        .filter_map(last_segment)
        .find(|last| is_transaction(last))
        .map(|last| last.ident.clone())
}

/// Returns whether `ty` is `&Transaction` or `&mut Transaction`, for a database transaction.
pub(crate) fn is_transaction_reference(ty: &Type) -> bool {
    match ty {
        Type::Group(group) => is_transaction_reference(&group.elem),
        Type::Reference(reference) => last_segment(&reference.elem).is_some_and(is_transaction),
        _ => false,
    }
}

/// Returns whether the type looks like a database transaction. Many applications define unrelated
/// types such as `SignedTransaction`, so we normally require both a known name and a lifetime
/// argument.
fn is_transaction(segment: &PathSegment) -> bool {
    const DATABASES: &[&str] = &[
        "", "Any", "Database", "Db", "MySql", "Pg", "Postgres", "Sql", "Sqlite",
    ];

    let has_lifetime = matches!(
        arguments(segment).next(),
        Some(GenericArgument::Lifetime(_))
    );

    let name = segment.ident.to_string();
    let database = ["Transaction", "Tx", "Txn"]
        .iter()
        .find_map(|end| name.strip_suffix(end));

    // SeaORM's `DatabaseTransaction` has no lifetime.
    name == "DatabaseTransaction"
        || has_lifetime && database.is_some_and(|database| DATABASES.contains(&database))
}

/// Returns the first reference in the part of `returned` that would be saved. For a `Result`, that
/// part is the `Ok` type. Otherwise, it is the whole type.
pub(crate) fn saved_reference(returned: &Type) -> Option<Type> {
    let saved = match last_segment(returned) {
        Some(PathSegment {
            ident,
            arguments: PathArguments::AngleBracketed(list),
        }) if ident == "Result" => {
            let GenericArgument::Type(ty) = list.args.first()? else {
                return None;
            };
            ty
        }
        _ => returned,
    };

    parts(saved)
        .into_iter()
        .find(|ty| matches!(ty, Type::Reference(_)))
}

/// Returns the type of the variable `name`, if the signature shows it: in `id: u64`, in a tuple,
/// and in an extractor such as `Path((user, id)): Path<(u64, u64)>`.
pub(crate) fn of_variable<'a>(name: &Ident, pat: &Pat, ty: &'a Type) -> Option<&'a Type> {
    match (pat, bare(ty)) {
        (Pat::Ident(binding), _) => (binding.ident == *name).then_some(ty),
        (Pat::Tuple(pats), Type::Tuple(types)) if pats.elems.len() == types.elems.len() => {
            let mut elements = pats.elems.iter().zip(&types.elems);
            elements.find_map(|(pat, ty)| of_variable(name, pat, ty))
        }
        (Pat::TupleStruct(outer), ty) if outer.elems.len() == 1 => {
            match arguments(last_segment(ty)?).collect::<Vec<_>>()[..] {
                [GenericArgument::Type(inner)] => of_variable(name, outer.elems.first()?, inner),
                _ => None,
            }
        }
        _ => None,
    }
}

/// Returns whether the type is a number, a string or an ID. Looks through shared references and
/// wrappers such as `Option`.
pub(crate) fn is_plain_value(ty: &Type) -> bool {
    is_plain_or(ty, |name| name.ends_with("Id"))
}

/// Returns whether the type's `Display` or `Debug` is known to show its whole value.
pub(crate) fn is_displayed_whole(ty: &Type) -> bool {
    is_plain_or(ty, |name| matches!(name, "bool" | "char"))
}

/// Returns whether the type is a number or a string, or has a name that `is_other` accepts.
fn is_plain_or(ty: &Type, is_other: fn(&str) -> bool) -> bool {
    const PLAIN: &[&str] = &[
        "u8",
        "u16",
        "u32",
        "u64",
        "u128",
        "usize",
        "i8",
        "i16",
        "i32",
        "i64",
        "i128",
        "isize",
        "f32",
        "f64",
        "str",
        "String",
        "Uuid",
        "Decimal",
        "BigDecimal",
    ];
    const WRAPPERS: &[&str] = &["Option", "Box", "Rc", "Arc", "Cow"];

    match bare(ty) {
        // Exclude mutable references, which are output parameters.
        Type::Reference(reference) => {
            reference.mutability.is_none() && is_plain_or(&reference.elem, is_other)
        }
        ty => last_segment(ty).is_some_and(|last| {
            let is_plain =
                |argument: &_| matches!(argument, GenericArgument::Type(ty) if is_plain_or(ty, is_other));
            is_one_of(last, PLAIN)
                || last.arguments.is_none() && is_other(&last.ident.to_string())
                || is_one_of(last, WRAPPERS) && arguments(last).any(is_plain)
        }),
    }
}

/// Returns whether the type has a reference or a lifetime argument that isn't `'static`.
pub(crate) fn borrows(ty: &Type) -> bool {
    let is_borrow =
        |argument: &_| matches!(argument, GenericArgument::Lifetime(it) if it.ident != "static");
    parts(ty).iter().any(|ty| match ty {
        Type::Reference(reference) => reference
            .lifetime
            .as_ref()
            .is_none_or(|it| it.ident != "static"),
        Type::Path(ty) => ty.path.segments.iter().flat_map(arguments).any(is_borrow),
        _ => false,
    })
}

/// Returns whether the receiver is or contains a reference, as in `self: Pin<&mut Self>`.
pub(crate) fn is_by_reference(receiver: &Receiver) -> bool {
    match &receiver.kind {
        ReceiverKind::Reference(..) => true,
        ReceiverKind::Typed(_, ty) => parts(ty).iter().any(|ty| matches!(ty, Type::Reference(_))),
        _ => false,
    }
}

/// Returns the type and all types inside it, in pre-order.
pub(crate) fn parts(ty: &Type) -> Vec<Type> {
    let mut parts = Vec::new();
    each(&mut ty.clone(), &mut |ty| parts.push(ty.clone()));
    parts
}

/// Calls `visit` on the type, and then recurses into the possibly modified type. Skips the
/// arguments and the output of `Fn(..) -> T`.
fn each(ty: &mut Type, visit: &mut dyn FnMut(&mut Type)) {
    visit(ty);
    match ty {
        Type::Array(array) => each(&mut array.elem, visit),
        Type::Group(group) => each(&mut group.elem, visit),
        Type::Paren(paren) => each(&mut paren.elem, visit),
        Type::Ptr(pointer) => each(&mut pointer.elem, visit),
        Type::Reference(reference) => each(&mut reference.elem, visit),
        Type::Slice(slice) => each(&mut slice.elem, visit),
        Type::Tuple(tuple) => {
            for ty in &mut tuple.elems {
                each(ty, visit);
            }
        }
        Type::ImplTrait(opaque) => in_bounds(&mut opaque.bounds, visit),
        Type::TraitObject(object) => in_bounds(&mut object.bounds, visit),
        Type::Path(path) => {
            if let Some(qself) = &mut path.qself {
                each(&mut qself.ty, visit);
            }
            in_path(&mut path.path, visit);
        }
        _ => {}
    }
}

fn in_bounds(bounds: &mut Punctuated<TypeParamBound, Token![+]>, visit: &mut dyn FnMut(&mut Type)) {
    for bound in bounds {
        if let TypeParamBound::Trait(bound) = bound {
            in_path(&mut bound.path, visit);
        }
    }
}

fn in_path(path: &mut Path, visit: &mut dyn FnMut(&mut Type)) {
    for segment in &mut path.segments {
        let PathArguments::AngleBracketed(arguments) = &mut segment.arguments else {
            continue;
        };
        for argument in &mut arguments.args {
            match argument {
                GenericArgument::Type(ty) => each(ty, visit),
                GenericArgument::AssocType(assoc) => each(&mut assoc.ty, visit),
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quote::{ToTokens, quote};
    use syn::{Receiver, Type};

    use super::{erase_impl_traits, is_by_reference, transaction, unfinished_work};

    #[test]
    fn impl_trait_is_erased_in_any_position() -> syn::Result<()> {
        let table = [
            (quote!(impl Iterator<Item = u8>), quote!(_)),
            (quote!(Result<impl Display, E>), quote!(Result<_, E>)),
            (quote!((u8, [impl Copy; 2])), quote!((u8, [_; 2]))),
            (
                quote!(Box<dyn Iterator<Item = impl Copy> + 'a>),
                quote!(Box<dyn Iterator<Item = _> + 'a>),
            ),
            (quote!(&'a mut impl Copy), quote!(&'a mut _)),
            (quote!(<T as Tr<'a>>::Out<3>), quote!(<T as Tr<'a>>::Out<3>)),
        ];
        for (input, output) in table {
            let mut ty: Type = syn::parse2(input)?;
            erase_impl_traits(&mut ty);
            let output: Type = syn::parse2(output)?;
            assert_eq!(
                ty.to_token_stream().to_string(),
                output.to_token_stream().to_string()
            );
        }
        Ok(())
    }

    #[test]
    fn database_transactions_are_distinguished_from_similarly_named_types() -> syn::Result<()> {
        let of_databases = [
            quote!(&mut sqlx::Transaction<'_, Postgres>),
            quote!(&Transaction<'a>),
            quote!(Option<&mut PgTransaction<'static>>),
            quote!(Arc<Mutex<DbTx<'static>>>),
            quote!(&DatabaseTransaction),
        ];
        let others = [
            quote!(Transaction),
            quote!(&Transaction),
            quote!(&mut Transaction),
            quote!(sqlx::Transaction<'static, Postgres>),
            quote!(SignedTransaction<'_>),
            quote!(&SignedTransaction<'_>),
            quote!(TransactionId<'a>),
            quote!(&mut EventTx),
            quote!(&PgPool),
        ];
        for (types, expected) in [(&of_databases[..], true), (&others, false)] {
            for ty in types {
                assert_eq!(
                    transaction(&syn::parse2(ty.clone())?).is_some(),
                    expected,
                    "`{ty}`"
                );
            }
        }
        Ok(())
    }

    #[test]
    fn receivers_are_classified_by_type() -> syn::Result<()> {
        let table = [
            ("self", false),
            ("self: Box<Self>", false),
            ("&self", true),
            ("self: Pin<&mut Self>", true),
            ("self: Pin<Arc<Self>>", false),
        ];
        for (text, by_reference) in table {
            let receiver: Receiver = syn::parse_str(text)?;
            assert_eq!(is_by_reference(&receiver), by_reference, "`{text}`");
        }
        Ok(())
    }

    #[test]
    fn futures_and_streams_are_found_anywhere_in_a_type() -> syn::Result<()> {
        let table = [
            (quote!(tokio::task::JoinHandle<()>), Some("JoinHandle")),
            (
                quote!(Result<(u8, Vec<JoinHandle<()>>), E>),
                Some("JoinHandle"),
            ),
            (
                quote!(Option<impl Future<Output = T> + Send>),
                Some("Future"),
            ),
            (quote!(Sse<impl Send + Stream<Item = T>>), Some("Stream")),
            (
                quote!(Pin<Box<dyn futures::Stream<Item = T>>>),
                Some("Stream"),
            ),
            (
                quote!(impl Iterator<Item = BoxFuture<'static, T>>),
                Some("BoxFuture"),
            ),
            (quote!(Result<Stream, Future>), None),
            (quote!(Box<dyn Fn(u8) -> BoxFuture<'static, T>>), None),
            (quote!(Result<impl Iterator<Item = TcpStream>, E>), None),
        ];
        for (ty, name) in table {
            let found = unfinished_work(&syn::parse2(ty.clone())?).map(|name| name.to_string());
            assert_eq!(found.as_deref(), name, "`{ty}`");
        }
        Ok(())
    }
}
