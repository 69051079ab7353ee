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

// Only the tests use these crates. They can't be dev-dependencies, because they are optional or
// receive optional features, so Cargo would report them as unused.
use distlock as _;
#[cfg(feature = "clients")]
use reqwest as _;
#[cfg(any(feature = "clients", feature = "postgres"))]
use sqlx as _;
#[cfg(feature = "grpc")]
use tonic_prost as _;
#[cfg(feature = "loggers")]
use {env_logger as _, tracing_bunyan_formatter as _};
#[cfg(feature = "metrics")]
use {metrics_util as _, metrics_util_0_21 as _};
#[cfg(feature = "traces")]
use {opentelemetry_sdk as _, tracing_opentelemetry as _};
