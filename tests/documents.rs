//! Runs the examples in the reference documentation of the attribute macros as doctests.
//!
//! The examples are tested here because they need the `distlock` crate, and that crate's package
//! doesn't contain these Markdown files.

#[cfg(doctest)]
#[doc = include_str!("../distlock-macros/src/attribute.md")]
struct Attribute;

#[cfg(doctest)]
#[doc = include_str!("../distlock-macros/src/once.md")]
struct Once;

#[cfg(doctest)]
#[doc = include_str!("../distlock-macros/src/scheduled.md")]
struct Scheduled;
