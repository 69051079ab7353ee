//! What can be set.

use std::path::PathBuf;

use clap::Parser;

use crate::modes::{MODES, Mode};
use crate::store::StoreKind;

/// Charges orders while instances and their store are frozen and killed, and counts the charges.
#[derive(Debug, Parser)]
#[command(name = "drill")]
pub(crate) struct Settings {
    /// What the plan is made from: who taps when and where, and what fails when. Without it each
    /// run has another.
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Which server keeps the locks.
    #[arg(long, default_value = "redis")]
    pub(crate) store: StoreKind,
    /// Fewer orders, and only the modes that have to show something: `none`, `lock`, `idempotent`,
    /// `recover` and `all`.
    #[arg(long)]
    pub(crate) quick: bool,
    /// Only this kind of protection: `none`, `device-key`, `lock`, `idempotent`, `recover` or
    /// `all`. May be given several times.
    #[arg(long = "mode", value_parser = Mode::parse)]
    only: Vec<&'static Mode>,
    /// Where the picture is to be written.
    #[arg(long, default_value = "drill.svg")]
    pub(crate) chart: PathBuf,
    /// Keeps logs and databases in any case; where a claim is broken they are kept anyway.
    #[arg(long)]
    pub(crate) keep: bool,
}

impl Settings {
    pub(crate) fn modes(&self) -> Vec<Mode> {
        let mut modes = self.only.clone();
        if modes.is_empty() {
            modes.extend(
                MODES
                    .iter()
                    .filter(|mode| !self.quick || mode.claim.is_some()),
            );
        }
        modes.into_iter().map(|mode| mode.on(self.store)).collect()
    }
}
