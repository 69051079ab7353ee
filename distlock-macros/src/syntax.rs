//! Inspects and rewrites parts of a Rust function. All three stages use these modules.

pub(crate) mod returning;
pub(crate) mod params;
pub(crate) mod mentions;
pub(crate) mod types;
pub(crate) mod hygiene;
