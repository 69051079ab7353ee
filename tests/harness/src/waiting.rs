//! Helpers that keep tests from failing on a slow machine, by waiting for events and for spare CPU
//! capacity.

pub mod eventually;
pub mod admission;
