//! Helpers that inspect and rewrite parts of a Rust function. All three stages use them.

pub(crate) mod returning;
pub(crate) mod params;
pub(crate) mod mentions;
pub(crate) mod usage;
pub(crate) mod naming;
pub(crate) mod types;
pub(crate) mod hygiene;
