//! The first stage, which parses the tokens of the arguments and the function into syntax with
//! spans.

pub(crate) mod args;
pub(crate) mod names;
pub(crate) mod suggest;
pub(crate) mod function;
pub(crate) mod template;
pub(crate) mod words;
pub(crate) mod literal;
pub(crate) mod duration;
