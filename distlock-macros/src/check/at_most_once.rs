//! Checks the `at_most_once`, `recover`, `settle`, `keep_doubt` and `definite` arguments.

use syn::{Expr, Pat};

use crate::errors::Errors;
use crate::parse::args::{Args, Definite};
use crate::parse::literal::Literal;
use crate::syntax::params::is_capital;

/// The validated arguments that determine how a function with `at_most_once` handles an in-doubt
/// key.
pub(crate) struct AtMostOnce {
    pub(crate) recover: Option<Expr>,
    pub(crate) definite: Option<Definite>,
}

/// Checks these arguments against each other. Returns `None` if the function has neither
/// `at_most_once` nor `recover`, which implies it.
pub(crate) fn check(args: &mut Args) -> Option<AtMostOnce> {
    let is_asked_for = args.is_present("at_most_once") || args.is_present("recover");
    if !args.is_present("recover") {
        args.reject(
            "settle",
            "`settle` says when to believe `recover`; add `recover = find_charge(id)`, or leave it \
             out",
        );
    }

    if let Some(name) = args.name("at_most_once").or(args.name("recover"))
        && !args.is_present("idempotent")
    {
        let message = format!(
            "`{name}` needs a saved result to tell finished work from interrupted work; add \
             `idempotent = \"24h\"`"
        );
        args.errors.at(&name, message);
    }

    if !args.is_present("settle") {
        let message = "`recover` needs `settle`: a request of the interrupted attempt may still be \
                       on its way, so `None` proves nothing at first; add how long its effect can \
                       take to appear, as in `settle = \"20s\"`";
        args.reject("recover", message);
    }

    let recover = args.value("recover");
    if recover.as_ref().is_some_and(is_no_call) {
        let message = "`recover` takes a call that can use the parameters, without `.await`, as in \
                       `recover = find_charge(id)`";
        args.errors.at(&recover, message);
    }

    if !is_asked_for {
        args.reject(
            "keep_doubt",
            "`keep_doubt` says how long interrupted work stays blocked; add `at_most_once`, or \
             leave it out",
        );
        args.reject(
            "definite",
            "`definite` names the errors that leave no doubt; add `at_most_once`, or leave it out",
        );
    }

    if let Some(Definite { pattern, guard }) = &args.definite {
        check_pattern(pattern, guard.is_some(), &mut args.errors);
    }

    is_asked_for.then(|| AtMostOnce {
        recover,
        definite: args.definite.take(),
    })
}

/// Returns whether `value` is one of the usual mistakes in place of a call.
fn is_no_call(value: &Expr) -> bool {
    Literal::of(value).is_some()
        || matches!(value, Expr::Path(_) | Expr::Closure(_) | Expr::Await(_))
}

/// Rejects a lone name as the pattern of `definite`. If the name isn't in scope, it is a binding,
/// and matches every error, even a timeout. A lowercase name with a guard is allowed.
fn check_pattern(pattern: &Pat, has_guard: bool, errors: &mut Errors) {
    match pattern {
        Pat::Or(or) => {
            for case in &or.cases {
                check_pattern(case, has_guard, errors);
            }
        }
        Pat::Paren(paren) => check_pattern(&paren.pat, has_guard, errors),
        Pat::Ident(name) if name.subpat.is_none() && (is_capital(&name.ident) || !has_guard) => {
            let message = "a lone name can match every error; write the variant with its type, as \
                           in `PayError::Declined`, or a guard, as in \
                           `error if error.is_declined()`";
            errors.at(name, message);
        }
        _ => {}
    }
}
