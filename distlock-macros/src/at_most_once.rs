//! Checks `at_most_once`, `recover`, `settle` and `definite`.

use syn::{Expr, Pat};

use crate::args::{AtMostOnceArgs, Definite, Slot};
use crate::literal::Literal;
use crate::mistakes::Mistakes;
use crate::params::is_capital;

/// What a function with `at_most_once` does about doubt.
pub(crate) struct AtMostOnce {
    pub(crate) recover: Option<Expr>,
    pub(crate) definite: Option<Definite>,
}

/// Returns `None` if the function has neither `at_most_once` nor `recover`.
pub(crate) fn check(
    AtMostOnceArgs { flag, recover, definite }: AtMostOnceArgs,
    settle: &Slot<Expr>,
    idempotent: &Slot<Expr>,
    mistakes: &mut Mistakes,
) -> Option<AtMostOnce> {
    let is_asked_for = !flag.is_empty() || !recover.is_empty();
    if let (Slot::Filled(settle), true) = (settle, recover.is_empty()) {
        mistakes.under(
            &settle.name,
            "`settle` says when to believe `recover`; add `recover = find_charge(id)`, or leave it out",
        );
    }
    let recover = recover.given();
    if let (Some(name), true) =
        (flag.given().map(|flag| flag.name).or(recover.as_ref().map(|given| given.name.clone())), idempotent.is_empty())
    {
        mistakes.under(
            &name,
            format!(
                "`{name}` needs a saved result to tell finished work from interrupted work; add `idempotent = \"24h\"`"
            ),
        );
    }
    if let Some(recover) = &recover {
        if settle.is_empty() {
            let message = "`recover` needs `settle`: a request of the interrupted attempt may still be on its way, so `None` proves nothing at \
                           first; add how long its effect can take to appear, as in `settle = \"20s\"`";
            mistakes.under(&recover.name, message);
        }
        if is_no_call(&recover.value) {
            mistakes.under(&recover.value, "`recover` takes a call that can use the parameters, without `.await`, as in `recover = find_charge(id)`");
        }
    }
    let definite = definite.given();
    if let Some(definite) = &definite {
        if !is_asked_for {
            mistakes.under(
                &definite.name,
                "`definite` names the errors that leave no doubt; add `at_most_once`, or leave it out",
            );
        }
        check_pattern(&definite.value.pattern, definite.value.guard.is_some(), mistakes);
    }
    is_asked_for
        .then(|| AtMostOnce { recover: recover.map(|given| given.value), definite: definite.map(|given| given.value) })
}

fn is_no_call(value: &Expr) -> bool {
    Literal::of(value).is_some() || matches!(value, Expr::Path(_) | Expr::Closure(_) | Expr::Await(_))
}

/// A lone name that isn't in scope is a variable to the compiler. It would match every error, also a timeout.
fn check_pattern(pattern: &Pat, has_guard: bool, mistakes: &mut Mistakes) {
    match pattern {
        Pat::Or(or) => or.cases.iter().for_each(|case| check_pattern(case, has_guard, mistakes)),
        Pat::Paren(paren) => check_pattern(&paren.pat, has_guard, mistakes),
        Pat::Ident(name) if name.subpat.is_none() && (is_capital(&name.ident) || !has_guard) => {
            let message = "a lone name can match every error; write the variant with its type, as in `PayError::Declined`, or a guard, \
                           as in `error if error.is_declined()`";
            mistakes.under(name, message);
        }
        _ => {}
    }
}
