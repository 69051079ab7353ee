//! Runs the examples in the attributes' references as doctests.
//!
//! They need the `distlock` crate, whose package doesn't contain these files.

#[cfg(doctest)]
#[doc = include_str!("../distlock-macros/src/attribute.md")]
struct Attribute;

#[cfg(doctest)]
#[doc = include_str!("../distlock-macros/src/once.md")]
struct Once;

#[cfg(doctest)]
#[doc = include_str!("../distlock-macros/src/scheduled.md")]
struct Scheduled;
