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

/// Checks that the at-most-once arguments are consistent. Returns `None` if the function has
/// neither `at_most_once` nor `recover` (which implies `at_most_once`).
pub(crate) fn check(args: &mut Args) -> Option<AtMostOnce> {
    let is_asked_for = args.is_present("at_most_once") || args.is_present("recover");
    if !args.is_present("recover") {
        args.reject(
            "settle",
            "`settle` has no effect without `recover`; add a call such as \
             `recover = find_charge(id)`, or remove `settle`",
        );
    }

    if let Some(name) = args.name("at_most_once").or(args.name("recover"))
        && !args.is_present("idempotent")
    {
        let message = format!(
            "`{name}` requires `idempotent`, because it uses the saved result to tell whether a \
             call finished; add `idempotent = \"24h\"`"
        );
        args.errors.at(&name, message);
    }

    if !args.is_present("settle") {
        let message = "`recover` requires `settle`, because a request from an interrupted call \
                       can still take effect after `recover` returns `None`; set `settle` to the \
                       longest time that the effect can take to become visible, as in \
                       `settle = \"2m\"`";
        args.reject("recover", message);
    }

    let recover = args.value("recover");
    if recover.as_ref().is_some_and(is_no_call) {
        let message = "`recover` expects a function call, as in `recover = find_charge(id)`; \
                       include the arguments, which can use this function's parameters, and leave \
                       out `.await`";
        args.errors.at(&recover, message);
    }

    if !is_asked_for {
        args.reject(
            "keep_doubt",
            "`keep_doubt` sets how long a key stays blocked after an interrupted call, so it \
             requires `at_most_once`; add `at_most_once`, or remove `keep_doubt`",
        );
        args.reject(
            "definite",
            "`definite` lists the errors that prove that no work was done, and has no effect \
             without `at_most_once`; add `at_most_once`, or remove `definite`",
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

/// Returns whether `value` is something that users commonly write by mistake instead of a call.
fn is_no_call(value: &Expr) -> bool {
    Literal::of(value).is_some()
        || matches!(value, Expr::Path(_) | Expr::Closure(_) | Expr::Await(_))
}

/// Rejects a bare identifier as the pattern of `definite`. If that identifier isn't in scope, Rust
/// treats it as a new variable, which matches every error, even a timeout. A lowercase identifier
/// with a guard is allowed.
fn check_pattern(pattern: &Pat, has_guard: bool, errors: &mut Errors) {
    match pattern {
        Pat::Or(or) => {
            for case in &or.cases {
                check_pattern(case, has_guard, errors);
            }
        }
        Pat::Paren(paren) => check_pattern(&paren.pat, has_guard, errors),
        Pat::Ident(name) if name.subpat.is_none() && (is_capital(&name.ident) || !has_guard) => {
            let message = "a bare identifier in a pattern can match every error; qualify the \
                           variant, as in `PayError::Declined`, or add a guard, as in \
                           `error if error.is_declined()`";
            errors.at(name, message);
        }
        _ => {}
    }
}
