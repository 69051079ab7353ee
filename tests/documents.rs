//! Runs the examples in the attribute's reference as doctests.
//!
//! They need the crate `distlock`, whose package doesn't contain that file.

#[cfg(doctest)]
#[doc = include_str!("../distlock-macros/src/attribute.md")]
struct Attribute;
