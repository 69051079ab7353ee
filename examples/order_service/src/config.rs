//! The settings, from command-line flags or environment variables.

use std::ops::RangeInclusive;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};

/// An example service that uses distlock to charge each order once.
#[derive(Clone, Debug, Parser)]
#[command(name = "order-service", version)]
pub struct Cli {
    /// The server to run.
    #[command(subcommand)]
    pub role: Role,
}

/// The server to run.
#[derive(Clone, Debug, Subcommand)]
pub enum Role {
    /// Serves orders and payments over HTTP.
    Serve(ServeConfig),
    /// Runs a mock payment provider that is slow and sometimes fails.
    Provider(ProviderConfig),
}

/// The settings for an instance of the service.
#[derive(Clone, Debug, Args)]
pub struct ServeConfig {
    /// The address to listen on. Use port 0 to pick a free port.
    #[arg(long, env = "LISTEN", default_value = "127.0.0.1:0")]
    pub listen: String,
    /// The database URL, either `sqlite:FILE` or `postgres://..`.
    #[arg(long, env = "DATABASE_URL", default_value = "sqlite:orders.db")]
    pub database: String,
    /// The lock store's URL, such as `redis://127.0.0.1?prefix=orders-prod:` or `postgres://..`.
    /// The store must keep its data across restarts. Defaults to the `orders.db.locks` directory,
    /// which only works if all instances run on the same machine.
    #[arg(long, env = "DISTLOCK_URL")]
    pub locks: Option<String>,
    /// The payment provider's URL.
    #[arg(long, env = "PROVIDER_URL", default_value = "http://127.0.0.1:8081")]
    pub provider: String,
    /// How to prevent duplicate charges. Use `all`; the weaker levels exist for the fault test.
    #[arg(long, env = "PROTECTION", default_value = "all")]
    pub protection: Protection,
    /// How long a lock lasts unless it is renewed. A payment can survive a lock store outage that
    /// lasts up to half this time.
    #[arg(long, env = "TTL", default_value = "10s", value_parser = humantime::parse_duration)]
    pub ttl: Duration,
    /// How long a request waits for a lock before the client is told to retry.
    #[arg(long, env = "WAIT", default_value = "5s", value_parser = humantime::parse_duration)]
    pub wait: Duration,
    /// How long to wait for the payment provider to respond. This can be longer than `--ttl`,
    /// because the lock is renewed in the meantime.
    #[arg(long, env = "PROVIDER_TIMEOUT", default_value = "10s", value_parser = some_time)]
    pub provider_timeout: Duration,
    /// How long the provider may take to list the charge from an interrupted payment. The order
    /// isn't charged again during this time. Defaults to twice `--provider-timeout`.
    #[arg(long, env = "SETTLE_AFTER", value_parser = humantime::parse_duration)]
    pub settle_after: Option<Duration>,
    /// How often to run the reconciliation job. Only one instance performs each run. With `24h`,
    /// the job runs at midnight UTC.
    #[arg(long, env = "RECONCILE_EVERY", default_value = "24h", value_parser = some_time)]
    pub reconcile_every: Duration,
    /// The name that identifies this instance as a lock holder. Use a unique name for each
    /// instance.
    #[arg(long, env = "OWNER")]
    pub owner: Option<String>,
}

impl ServeConfig {
    /// Returns how long to wait before concluding that a charge the provider doesn't list was never
    /// made.
    pub fn settle_after(&self) -> Duration {
        self.settle_after.unwrap_or(self.longest_charge())
    }

    /// Returns the maximum delay between sending a request and the provider listing its charge. We
    /// allow one `provider_timeout` for the request to arrive, and another for the charge to
    /// appear.
    pub fn longest_charge(&self) -> Duration {
        self.provider_timeout.saturating_mul(2)
    }
}

/// The settings for the mock payment provider.
#[derive(Clone, Debug, Args)]
pub struct ProviderConfig {
    /// The address to listen on. Use port 0 to pick a free port.
    #[arg(long, env = "LISTEN", default_value = "127.0.0.1:0")]
    pub listen: String,
    /// How long a charge takes, as a duration (`500ms`) or a range (`100ms..3s`).
    #[arg(long, env = "DELAY", default_value = "100ms..3s", value_parser = delay)]
    pub delay: Delay,
    /// The fraction of requests that fail without charging the card, from 0 to 1.
    #[arg(long, env = "FAILURE_RATE", default_value_t = 0.1)]
    pub failure_rate: f64,
    /// The fraction of successful charges whose response is never sent, from 0 to 1.
    #[arg(long, env = "LOSE_RATE", default_value_t = 0.0)]
    pub lose_rate: f64,
}

/// The minimum and maximum duration of a charge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delay(pub RangeInclusive<Duration>);

/// How the service prevents duplicate charges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Protection {
    /// Charges the order if it isn't marked as paid, without acquiring a lock.
    None,
    /// Like `none`, but deduplicates requests by the idempotency key that the device sends.
    DeviceKey,
    /// Like `none`, but holds the order's lock during the check and the charge.
    Lock,
    /// Relies on the receipt that distlock saves, without checking the database.
    Idempotent,
    /// Like `idempotent`, but also checks with the provider after an interrupted payment.
    Recover,
    /// Like `recover`, but first checks whether the database shows the order as paid.
    All,
}

fn some_time(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|why| why.to_string())?;
    if time.is_zero() {
        Err("the duration must be greater than zero".to_owned())
    } else {
        Ok(time)
    }
}

fn delay(text: &str) -> Result<Delay, String> {
    let (shortest, longest) = text.split_once("..").unwrap_or((text, text));
    let duration = |text| humantime::parse_duration(text).map_err(|why| format!("`{text}`: {why}"));
    let (shortest, longest) = (duration(shortest)?, duration(longest)?);

    if shortest > longest {
        return Err(format!(
            "the range `{text}` must start with the shorter duration"
        ));
    }
    Ok(Delay(shortest..=longest))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A request can be in transit for almost the whole timeout, and the provider then needs more
    /// time to process it.
    #[test]
    fn settle_after_defaults_to_twice_the_provider_timeout() {
        let arguments = ["order-service", "serve", "--provider-timeout", "7s"];
        let Role::Serve(config) = Cli::parse_from(arguments).role else {
            panic!("expected the `serve` subcommand")
        };
        assert_eq!(config.settle_after(), Duration::from_secs(7 + 7));
    }

    #[test]
    fn a_delay_is_a_duration_or_a_range() {
        assert_eq!(
            delay("1s"),
            Ok(Delay(Duration::from_secs(1)..=Duration::from_secs(1)))
        );
        assert_eq!(
            delay("100ms..3s"),
            Ok(Delay(Duration::from_millis(100)..=Duration::from_secs(3)))
        );
        assert!(delay("3s..1s").is_err());
    }
}
