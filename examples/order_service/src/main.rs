//! Runs the service or its payment provider. See this package's README.

use clap::Parser;
use order_service::config::{Cli, Role};
use order_service::{Failure, provider, service};

#[tokio::main]
async fn main() -> Result<(), Failure> {
    match Cli::parse().role {
        Role::Serve(config) => service::serve(config).await,
        Role::Provider(config) => provider::serve(config).await,
    }
}
