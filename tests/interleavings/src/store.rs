//! Stubs for the runtime's `store` module.

pub(crate) mod reuse {
    /// A lease only stores its keepers.
    pub(crate) struct Keeper;
}
