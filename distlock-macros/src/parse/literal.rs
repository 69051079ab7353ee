//! Recognizes a literal in an argument's value.

use syn::{Expr, Lit, LitStr, UnOp};

/// A literal with an optional leading `-`.
pub(crate) struct Literal<'a> {
    pub(crate) negative: bool,
    pub(crate) lit: &'a Lit,
}

impl<'a> Literal<'a> {
    /// Returns the literal in `expr`, looking through parentheses and a minus sign.
    pub(crate) fn of(expr: &'a Expr) -> Option<Self> {
        match expr {
            Expr::Lit(literal) => Some(Self {
                negative: false,
                lit: &literal.lit,
            }),
            // A `macro_rules!` wraps `$ttl:literal` and `$ttl:expr` in an invisible group.
            Expr::Group(group) => Self::of(&group.expr),
            Expr::Paren(paren) => Self::of(&paren.expr),
            Expr::Unary(unary) if matches!(unary.op, UnOp::Neg(_)) => Some(Self {
                negative: true,
                ..Self::of(&unary.expr)?
            }),
            _ => None,
        }
    }

    /// Returns the token of a string literal.
    pub(crate) fn string(&self) -> Option<&'a LitStr> {
        match self.lit {
            Lit::Str(text) if !self.negative => Some(text),
            _ => None,
        }
    }

    /// Returns the value of a string literal.
    pub(crate) fn text(&self) -> Option<String> {
        self.string().map(LitStr::value)
    }
}
