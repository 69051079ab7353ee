//! Literals, as an argument may have them for a value.

use syn::{Expr, Lit, LitStr, UnOp};

/// A literal with the `-` that may stand before it.
pub(crate) struct Literal<'a> {
    pub(crate) negative: bool,
    pub(crate) lit: &'a Lit,
}

impl<'a> Literal<'a> {
    pub(crate) fn of(expr: &'a Expr) -> Option<Self> {
        match expr {
            Expr::Lit(literal) => Some(Self {
                negative: false,
                lit: &literal.lit,
            }),
            // What a `macro_rules!` hands on as `$ttl:literal` or `$ttl:expr` comes in a group
            // without brackets.
            Expr::Group(group) => Self::of(&group.expr),
            Expr::Paren(paren) => Self::of(&paren.expr),
            Expr::Unary(unary) if matches!(unary.op, UnOp::Neg(_)) => Some(Self {
                negative: true,
                ..Self::of(&unary.expr)?
            }),
            _ => None,
        }
    }

    pub(crate) fn string(&self) -> Option<&'a LitStr> {
        match self.lit {
            Lit::Str(text) if !self.negative => Some(text),
            _ => None,
        }
    }

    pub(crate) fn text(&self) -> Option<String> {
        self.string().map(LitStr::value)
    }
}
