//! Finds a function that reports a failure with a value, which is then saved like a success.

use syn::parse::Parser;
use syn::{BinOp, Block, Expr, Stmt};

use super::{Subject, Violation};
use crate::parse::function::Function;
use crate::syntax::{naming, returning, types};

/// Words in the name of a function whose `bool` is an answer, as in `is_fraud` or `user_exists`.
const QUESTIONS: &[&str] = &[
    "allows",
    "are",
    "can",
    "check",
    "contains",
    "detect",
    "does",
    "exceeds",
    "exists",
    "has",
    "have",
    "if",
    "is",
    "looks",
    "matches",
    "may",
    "needs",
    "qualifies",
    "requires",
    "seems",
    "should",
    "validate",
    "verify",
    "was",
    "were",
];

pub(super) fn saved(subject: Subject<'_>) -> Vec<Violation> {
    let function = subject.function;
    let output = returning::output(&function.sig).map(types::bare);
    let Some(returned) = output.and_then(types::last_segment) else {
        return Vec::new();
    };

    let failure = match returned.ident.to_string().as_str() {
        "bool" if !is_answer(subject) => "false",
        "Option" if discards_error(function) => "None",
        _ => return Vec::new(),
    };
    let message = format!(
        "`{failure}` is saved and replayed like any other result, so a call that fails by \
         returning `{failure}` isn't retried until its result expires. Return a `Result`, and \
         report failures as `Err`, which isn't saved. If the function is already deployed, keep \
         its current return type inside `Ok`, so that earlier results can still be read. If \
         retries should receive `{failure}` too"
    );
    vec![Violation::at(returned.ident.span(), message)]
}

/// Guesses whether the function's `bool` answers a question, and doesn't report success.
fn is_answer(Subject { function, spec, .. }: Subject<'_>) -> bool {
    // If a call that can't get its lock returns `true`, then `true` can't mean success.
    let fails_with_true = matches!(
        &spec.or_else,
        Some(Expr::Closure(closure)) if is_true(&closure.body)
    );

    fails_with_true
        || naming::has_word(&function.name().to_string(), QUESTIONS)
        || ends_with_threshold(function)
}

fn is_true(expr: &Expr) -> bool {
    matches!(expr, Expr::Lit(it) if matches!(&it.lit, syn::Lit::Bool(flag) if flag.value))
}

/// Returns whether the body ends with a comparison such as `score > 80`.
fn ends_with_threshold(function: &Function) -> bool {
    let statements = Block::parse_within.parse2(function.body.clone());
    let Some(Stmt::Expr(Expr::Binary(tail), None)) = statements.unwrap_or_default().pop() else {
        return false;
    };
    matches!(
        tail.op,
        BinOp::Lt(_) | BinOp::Le(_) | BinOp::Gt(_) | BinOp::Ge(_)
    )
}

/// Returns whether the body turns the error of an awaited call into its own `None`.
fn discards_error(function: &Function) -> bool {
    let code = function.body.to_string().replace(char::is_whitespace, "");
    code.contains(".await.ok()?") || code.ends_with(".await.ok()")
}
