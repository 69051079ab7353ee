//! Checks on the structure of the repository itself.

#[cfg(feature = "redis")]
mod selftest;

mod cycles;
#[cfg(feature = "tls")]
mod features;
mod files;
mod layers;
