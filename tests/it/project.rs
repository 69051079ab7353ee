//! Rules for the repository itself.

mod cycles;
mod files;
mod layers;
