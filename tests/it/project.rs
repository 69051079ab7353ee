//! Rules for the repository itself.

mod files;
mod layers;
mod msrv;
mod packages;
