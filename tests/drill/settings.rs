//! Defines the drill's command-line options.

use std::path::PathBuf;

use clap::Parser;

use crate::modes::{MODES, Mode};
use crate::store::StoreKind;

/// Charges orders while instances and their store are frozen and killed, and counts the charges.
#[derive(Debug, Parser)]
#[command(name = "drill")]
pub(crate) struct Settings {
    /// The seed for the plan, which decides when customers send their payments and to which
    /// instance, and when each fault happens. It is random by default.
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Which server stores the locks.
    #[arg(long, default_value = "redis")]
    pub(crate) store: StoreKind,
    /// Uses fewer orders, and runs only the modes that have a claim to check: `none`, `lock`,
    /// `idempotent`, `recover` and `all`.
    #[arg(long)]
    pub(crate) quick: bool,
    /// Runs only this kind of protection: `none`, `device-key`, `lock`, `idempotent`, `recover` or
    /// `all`. May be given several times.
    #[arg(long = "mode", value_parser = Mode::parse)]
    only: Vec<&'static Mode>,
    /// Where to write the chart.
    #[arg(long, default_value = "drill.svg")]
    pub(crate) chart: PathBuf,
    /// Always keeps the logs and databases. By default, they are only kept if a claim fails.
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
