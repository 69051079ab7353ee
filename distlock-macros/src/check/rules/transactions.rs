//! Finds the locks and results that don't wait for the caller's transaction to commit.

use proc_macro2::Ident;
use quote::ToTokens;
use syn::Type;
use syn::spanned::Spanned;

use super::{Subject, Violation};
use crate::check::Spec;
use crate::parse::function::Binding;
use crate::syntax::mentions::Mentions;
use crate::syntax::{naming, types, usage};

const UNSAVED_RESULT: &str = "this function runs in its caller's transaction, so after a rollback, \
    retries would receive the saved result of work that was undone. Begin and commit the \
    transaction inside the function, or add `lease = lease` and save the result in the transaction \
    with `distlock::postgres::save` or `sqlx_save!`. If the function writes nothing to this \
    transaction";

const UNSAVED_RECOVERY: &str = "`recover` uses its caller's transaction, but its result is saved \
    even if the caller rolls back, so retries would succeed although its writes were undone. Pass \
    the lease to it, and call `distlock::postgres::save` or `sqlx_save!` before it returns `Some`. \
    If `recover` only reads";

const UNHELD_LOCK: &str = "the lock is released when this function returns, before its caller \
    commits this transaction, so the next holder can read outdated data. Move the attribute to the \
    function that begins and commits the transaction. If that function already holds this lock, or \
    the lock doesn't protect the transaction's data";

/// Finds a borrowed transaction in which the attribute can't save its result. That needs the
/// attribute's own lease.
pub(super) fn unsaved_result(subject: Subject<'_>) -> Vec<Violation> {
    if subject.spec.lease.is_some() {
        return Vec::new();
    }
    at_each_transaction(subject, UNSAVED_RESULT)
}

/// Finds a borrowed transaction that can't hold the attribute's lock.
pub(super) fn unheld_lock(subject: Subject<'_>) -> Vec<Violation> {
    let Subject { spec, top, .. } = subject;

    // These options limit the load, and don't protect data.
    let is_limit = spec.option("permits").is_some() || spec.option("min_hold").is_some();
    if is_limit || spec.is_idempotent() || top.can_hold(spec) {
        return Vec::new();
    }
    at_each_transaction(subject, UNHELD_LOCK)
}

/// Finds a `recover` that uses the caller's transaction, but not the lease with which to save its
/// result there. [`unsaved_result`] covers an attribute that has no lease.
pub(super) fn unsaved_recovery(subject: Subject<'_>) -> Vec<Violation> {
    let Subject { function, spec, .. } = subject;
    let recover = spec
        .at_most_once
        .as_ref()
        .and_then(|it| it.recover.as_ref());
    let (Some(recover), Some(lease)) = (recover, &spec.lease) else {
        return Vec::new();
    };

    let mentions = Mentions::of(recover.to_token_stream());
    let uses = |name: &Ident| mentions.contains(&name.to_string());
    let is_used = |it: &Binding| uses(&it.name) && transaction(subject, it).is_some();
    if uses(lease) || !function.parameters().iter().any(is_used) {
        return Vec::new();
    }

    vec![Violation::at(recover.span(), UNSAVED_RECOVERY)]
}

fn at_each_transaction(subject: Subject<'_>, message: &str) -> Vec<Violation> {
    let violation = |parameter: Binding| {
        let place = transaction(subject, &parameter)?.span();
        Some(Violation::at(place, message).only_if(parameter.conditions))
    };

    let parameters = subject.function.parameters().into_iter();
    parameters.filter_map(violation).collect()
}

/// Returns the name of the parameter's type if the parameter borrows a database transaction.
fn transaction(subject: Subject<'_>, parameter: &Binding) -> Option<Ident> {
    let ty = parameter.ty.as_ref().unwrap_or(&parameter.declared);
    types::transaction(ty).filter(|_| !is_payment(subject, parameter))
}

/// Guesses whether a parameter is the application's own kind of transaction, such as a payment.
/// Unlike a database transaction, it can be serialized, and it has an ID or an amount.
fn is_payment(subject: Subject<'_>, parameter: &Binding) -> bool {
    let name = parameter.name.to_string();
    let is_mutable = matches!(&parameter.declared, Type::Reference(it) if it.mutability.is_some());
    let identifies_work = |spec: &Spec| {
        spec.compared().contains(&name) || !is_mutable && spec.keys.mentions().contains(&name)
    };

    let mut tokens = subject.spec.keys.tokens();
    tokens.extend(subject.function.body.clone());
    let mut fields = usage::fields(&name, tokens).into_iter();

    subject.top.all().any(identifies_work) || fields.any(|it| it == "id" || naming::is_amount(&it))
}
