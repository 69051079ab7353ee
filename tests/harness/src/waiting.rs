//! Helpers that wait for events and for spare CPU, so that tests don't fail on a slow machine.

pub mod eventually;
pub mod admission;
