//! Waits for events and for free processors, so that a slow machine fails no test.

pub mod eventually;
pub mod admission;
