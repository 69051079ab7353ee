//! Requires an attribute that saves a result to account for every parameter, including `self`.
//!
//! Neither a name nor a type shows whether a value affects the result, so the user has to say it.

use proc_macro2::Ident;
use syn::{Error, Type};

use crate::check::Spec;
use crate::check::fingerprint::Fingerprint;
use crate::check::key::Keys;
use crate::check::once::{variable, whole_placeholders};
use crate::errors::Errors;
use crate::parse::function::Function;
use crate::syntax::types;

/// Reports each parameter that an idempotent attribute neither has in its key, compares nor skips.
pub(crate) fn check(function: &Function, top: &Spec, errors: &mut Errors) {
    for spec in top.all().filter(|spec| spec.is_idempotent()) {
        let receiver = function.sig.receiver().map(|it| Ident::from(it.self_token));
        if let Some(name) = receiver.filter(|name| !is_stated(name, None, spec)) {
            errors.push(question(&name, spec));
        }

        // Without its own `fingerprint`, `#[once]` compares the other parameters automatically.
        if matches!(spec.fingerprint, Some(Fingerprint::Parameters(_))) {
            continue;
        }

        let manager = spec.manager.as_ref().and_then(variable);
        for parameter in function.parameters() {
            let name = &parameter.name;
            let is_unused = name.to_string().starts_with('_');
            if !is_unused && manager != Some(name) && !is_stated(name, parameter.ty.as_ref(), spec)
            {
                errors.push_if(&parameter.conditions, question(name, spec));
            }
        }
    }
}

fn is_stated(name: &Ident, ty: Option<&Type>, spec: &Spec) -> bool {
    let text = name.to_string();

    // An expression such as `key_of(order)` may use only one field, but a number or a string has none.
    let is_in_key = whole_placeholders(spec).contains(&name)
        || matches!(&spec.keys, Keys::Expression(list) if variable(list) == Some(name))
        || ty.is_some_and(types::is_displayed_whole) && spec.keys.mentions().contains(&text);

    is_in_key || spec.compared().contains(&text) || spec.skipped.contains(name)
}

fn question(name: &Ident, spec: &Spec) -> Error {
    let problem = if spec.keys.mentions().contains(&name.to_string()) {
        format!("the key may have only a part of `{name}`, and the rest isn't compared")
    } else {
        format!("`{name}` isn't in the key and isn't compared")
    };
    let compare = match spec.fingerprint {
        Some(Fingerprint::Parameters(_)) => "list it and the other parameters in `fingerprint`",
        _ => "add it to `fingerprint`",
    };

    let message = format!(
        "{problem}, so a call with a different value would receive the first call's result\n\
         If the function is already deployed, add `{name}` to `skip(..)`. Only that keeps its saved \
         results, because a new key runs finished work again, and a new fingerprint makes retries of \
         earlier calls fail. However, if `{name}` names a tenant or a user who isn't in the key, they \
         already share results; see \"Changing a deployed function\" in the documentation of `#[once]`.\n\
         In a new function:\n\
         - put anything in `{name}` that names the tenant or the user in the key\n\
         - if anything in it describes the work, such as an amount, {compare}\n\
         - add `{name}` to `skip(..)` if nothing else in it affects the result, as with a connection pool"
    );
    Error::new(name.span(), message)
}

#[cfg(all(test, feature = "idempotent"))]
mod tests;
