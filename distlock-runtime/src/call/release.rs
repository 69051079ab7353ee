//! Ends a call: closes its mark, saves its result, and hands its lock over or releases it.

pub(super) mod guard;
pub(super) mod min_hold;
