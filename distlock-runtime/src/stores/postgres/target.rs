//! Whom to connect to, and how: the checked form of a URL's parameters.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, SslNegotiation};

use super::connection::Health;
use super::sslmode;
use super::url::{Parameters, bad};
use crate::LockError;
use crate::stores::CredentialsProvider;
use crate::stores::config::{CONNECT_TIMEOUT, StoreConfig};
use crate::stores::net::tls::Tls;
use crate::stores::net::url::ENCODE;

pub(super) struct Target {
    pub(super) hosts: Vec<Host>,
    /// The login.
    pub(super) config: Config,
    pub(super) credentials: CredentialsProvider,
    pub(super) tls: Tls,
    pub(super) connect_timeout: Duration,
    pub(super) health: Arc<Health>,
}

pub(super) struct Host {
    /// The name on the certificate.
    pub(super) name: String,
    /// A name, an IP address, or the folder of a Unix socket.
    pub(super) address: String,
    pub(super) port: u16,
    /// What messages call it.
    pub(super) label: String,
}

impl Target {
    pub(super) fn new(parameters: &Parameters, settings: &StoreConfig) -> Result<Target, LockError> {
        let seconds = parameters.get("connect_timeout").map_or(Ok(0), |text| text.trim().parse::<i64>());
        let seconds = seconds.map_err(|_| bad("connect_timeout", "a number of seconds"))?;
        // For libpq, zero means no limit. A connection that hangs would then block its pool.
        let of_url = (seconds > 0).then(|| Duration::from_secs(seconds.unsigned_abs()));
        let connect_timeout = settings.connect_timeout.or(of_url).unwrap_or(CONNECT_TIMEOUT);
        let (mode, tls) = sslmode::tls(parameters, &settings.certificates)?;
        let mut config = login(parameters)?;
        config.ssl_mode(mode);
        Ok(Target {
            hosts: hosts(parameters)?,
            config,
            credentials: settings.credentials.clone(),
            tls,
            connect_timeout,
            health: Arc::default(),
        })
    }

    /// The hosts, for messages.
    pub(super) fn address(&self) -> String {
        self.hosts.iter().map(|host| host.label.as_str()).collect::<Vec<_>>().join(",")
    }
}

fn login(parameters: &Parameters) -> Result<Config, LockError> {
    let mut config = Config::new();
    parameters.get("user").map(|user| config.user(user));
    parameters.password().map(|password| config.password(password));
    parameters.get("dbname").map(|name| config.dbname(name));
    parameters.get("options").map(|options| config.options(options));
    config.application_name(parameters.get("application_name").unwrap_or("distlock"));
    config.channel_binding(match parameters.get("channel_binding") {
        Some("disable") => ChannelBinding::Disable,
        Some("prefer") | None => ChannelBinding::Prefer,
        Some("require") => ChannelBinding::Require,
        Some(_) => return Err(bad("channel_binding", "`disable`, `prefer` or `require`")),
    });
    config.ssl_negotiation(match parameters.get("sslnegotiation") {
        Some("postgres") | None => SslNegotiation::Postgres,
        Some("direct") => SslNegotiation::Direct,
        Some(_) => return Err(bad("sslnegotiation", "`postgres` or `direct`")),
    });
    match parameters.get("gssencmode") {
        Some("disable" | "prefer") | None => Ok(config),
        Some(_) => Err(bad("gssencmode", "`disable` or `prefer`, because distlock has no GSSAPI")),
    }
}

fn hosts(parameters: &Parameters) -> Result<Vec<Host>, LockError> {
    let list = |name| parameters.get(name).unwrap_or_default().split(',').map(str::trim).collect::<Vec<_>>();
    let (names, addresses, ports) = (list("host"), list("hostaddr"), list("port"));
    let count = names.len().max(addresses.len());
    if ports.len() != 1 && ports.len() != count {
        return Err(bad("port", "one number, or one for each host"));
    }
    let host = |index: usize| {
        let [name, address, port] = [&names, &addresses, &ports]
            .map(|list| list.get(index).or(list.first()).copied().filter(|text| !text.is_empty()));
        let port =
            port.map_or(Ok(5432), str::parse).map_err(|_| bad("port", &format!("a number up to 65535; {ENCODE}")))?;
        if address.is_some_and(|address| address.parse::<IpAddr>().is_err()) {
            return Err(bad("hostaddr", "an IP address"));
        }
        let name = name.or(address).unwrap_or("localhost");
        if !name.starts_with('/') && !name.chars().all(|c| c.is_alphanumeric() || "-._:%".contains(c)) {
            return Err(bad("host", &format!("a name, an IP address or a folder; {ENCODE}")));
        }
        let address = address.unwrap_or(name).to_owned();
        let label = if parameters.is_ambiguous {
            format!("the URL's host (not shown, because an `@` follows it; {ENCODE})")
        } else {
            format!("{address}:{port}")
        };
        Ok(Host { name: name.to_owned(), address, port, label })
    };
    (0..count).map(host).collect()
}
