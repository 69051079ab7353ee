//! The first stage: turns the tokens of the arguments and of the function into syntax with spans.

pub(crate) mod args;
pub(crate) mod names;
pub(crate) mod suggest;
pub(crate) mod function;
pub(crate) mod template;
pub(crate) mod words;
pub(crate) mod literal;
pub(crate) mod duration;
