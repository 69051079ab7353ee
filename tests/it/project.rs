//! Rules for the repository itself.

mod layers;
mod msrv;
mod packages;
mod tidy;
