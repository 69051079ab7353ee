//! The settings, from command-line flags or environment variables.

use std::ops::RangeInclusive;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};

/// Orders that are paid once.
#[derive(Clone, Debug, Parser)]
#[command(name = "order-service", version)]
pub struct Cli {
    /// Which of the two processes this one is.
    #[command(subcommand)]
    pub role: Role,
}

/// Which of the two processes one is.
#[derive(Clone, Debug, Subcommand)]
pub enum Role {
    /// Serves orders, accounts and stock over HTTP.
    Serve(ServeConfig),
    /// Takes the money: slowly, and not always.
    Provider(ProviderConfig),
}

/// What an instance of the service is told.
#[derive(Clone, Debug, Args)]
pub struct ServeConfig {
    /// Where to listen; port 0 takes a free one.
    #[arg(long, env = "LISTEN", default_value = "127.0.0.1:0")]
    pub listen: String,
    /// `sqlite:FILE` or `postgres://..`.
    #[arg(long, env = "DATABASE_URL", default_value = "sqlite:orders.db")]
    pub database: String,
    /// The store of the locks, such as `redis://127.0.0.1?prefix=orders-prod:` or `postgres://..`.
    /// It has to keep its data over a restart. Default: the folder `orders.db.locks`, for instances
    /// on one machine.
    #[arg(long, env = "DISTLOCK_URL")]
    pub locks: Option<String>,
    /// The payment provider.
    #[arg(long, env = "PROVIDER_URL", default_value = "http://127.0.0.1:8081")]
    pub provider: String,
    /// What keeps an order from being charged twice. Only the drill uses less than `all`.
    #[arg(long, env = "PROTECTION", default_value = "all")]
    pub protection: Protection,
    /// The lease's length. A payment survives an outage of the lock store of half this time.
    #[arg(long, env = "TTL", default_value = "10s", value_parser = humantime::parse_duration)]
    pub ttl: Duration,
    /// How long a request stands in line for the lock before it is told to come back.
    #[arg(long, env = "WAIT", default_value = "5s", value_parser = humantime::parse_duration)]
    pub wait: Duration,
    /// How long the provider may take to answer. Longer than the ttl: the lease is renewed
    /// meanwhile.
    #[arg(long, env = "PROVIDER_TIMEOUT", default_value = "10s", value_parser = some_time)]
    pub provider_timeout: Duration,
    /// How long after an interrupted payment its charge may still appear in the provider's list.
    /// Until then, the order isn't charged again. Default: twice the provider's time-out.
    #[arg(long, env = "SETTLE_AFTER", value_parser = humantime::parse_duration)]
    pub settle_after: Option<Duration>,
    /// How often the reconciliation runs, on one of all instances. `24h` means at midnight of UTC.
    #[arg(long, env = "RECONCILE_EVERY", default_value = "24h", value_parser = some_time)]
    pub reconcile_every: Duration,
    /// The name that others read when this instance holds a lock. Give each instance its own.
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

/// What the payment provider is told.
#[derive(Clone, Debug, Args)]
pub struct ProviderConfig {
    /// Where to listen; port 0 takes a free one.
    #[arg(long, env = "LISTEN", default_value = "127.0.0.1:0")]
    pub listen: String,
    /// How long a charge takes, `500ms` or `100ms..3s`.
    #[arg(long, env = "DELAY", default_value = "100ms..3s", value_parser = delay)]
    pub delay: Delay,
    /// How many of the charges fail, and are not made: 0 to 1.
    #[arg(long, env = "FAILURE_RATE", default_value_t = 0.1)]
    pub failure_rate: f64,
    /// How many of the charges are made, but never answered: 0 to 1.
    #[arg(long, env = "LOSE_RATE", default_value_t = 0.0)]
    pub lose_rate: f64,
}

/// The minimum and maximum duration of a charge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delay(pub RangeInclusive<Duration>);

/// What keeps an order from being charged twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Protection {
    /// The service looks whether the order is paid, and charges.
    None,
    /// The same, once for each idempotency key that a customer's device sends.
    DeviceKey,
    /// The same, for one call at a time.
    Lock,
    /// distlock saves the receipt of the order, and nothing else remembers it.
    Idempotent,
    /// The same with `recover`: the attribute alone, without a look at the database.
    Recover,
    /// All that [`App::pay`](crate::app::App::pay) does.
    All,
}

fn some_time(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|why| why.to_string())?;
    if time.is_zero() {
        Err("it must be more than nothing".to_owned())
    } else {
        Ok(time)
    }
}

fn delay(text: &str) -> Result<Delay, String> {
    let (shortest, longest) = text.split_once("..").unwrap_or((text, text));
    let duration = |text| humantime::parse_duration(text).map_err(|why| format!("`{text}`: {why}"));
    let (shortest, longest) = (duration(shortest)?, duration(longest)?);

    if shortest > longest {
        return Err(format!("`{text}` ends before it begins"));
    }
    Ok(Delay(shortest..=longest))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A request can be in transit for almost the whole timeout, and the provider then needs more
    /// time to process it.
    #[test]
    fn a_payment_is_settled_after_two_time_outs() {
        let arguments = ["order-service", "serve", "--provider-timeout", "7s"];
        let Role::Serve(config) = Cli::parse_from(arguments).role else {
            panic!("another role")
        };
        assert_eq!(config.settle_after(), Duration::from_secs(7 + 7));
    }

    #[test]
    fn a_delay_is_one_duration_or_two() {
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
