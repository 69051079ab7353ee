//! Lets the drill's binary act as the service or as the payment provider. The drill starts its
//! child processes by running itself in one of these roles.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;
use order_service::config::{Cli, Role};
use order_service::{Failure, provider, service};

/// Runs the `serve` or `provider` role until it exits. Both take the same arguments as
/// `order-service`.
pub(crate) fn play(arguments: impl Iterator<Item = OsString>) -> Result<ExitCode, Failure> {
    end_with_the_drill()?;
    let cli = Cli::parse_from(std::iter::once(OsString::from("drill --role")).chain(arguments));
    tokio::runtime::Runtime::new()?.block_on(async {
        match cli.role {
            Role::Serve(config) => service::serve(config).await,
            Role::Provider(config) => provider::serve(config).await,
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Tells the kernel to kill this process when the drill exits. This prevents orphaned processes,
/// even if the drill is killed or this process is frozen.
#[cfg(target_os = "linux")]
fn end_with_the_drill() -> std::io::Result<()> {
    use rustix::process::{Signal, set_parent_process_death_signal};
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}

#[cfg(not(target_os = "linux"))]
fn end_with_the_drill() -> std::io::Result<()> {
    Ok(())
}
