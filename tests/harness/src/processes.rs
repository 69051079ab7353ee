//! Child processes, which a test can pause and kill.

pub mod process;
pub mod program;
pub mod daemon;
pub mod tied;
pub mod holders;
