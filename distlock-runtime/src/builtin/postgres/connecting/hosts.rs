//! Parses the list of hosts in a URL.

use std::io;
use std::net::IpAddr;

use super::url::{Parameters, bad};
use crate::LockError;
use crate::builtin::net::url::ENCODE;
use crate::store::StoreError;

/// One host of the URL.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Host {
    /// The name that the server's certificate must have.
    pub(super) name: String,
    /// A host name, an IP address, or the directory that contains a Unix socket.
    pub(crate) address: String,
    pub(super) port: u16,
    /// The name of the host in messages.
    pub(super) label: String,
    /// Whether messages must not show the host, because it may be part of a password.
    is_hidden: bool,
}

impl Host {
    pub(crate) fn is_socket(&self) -> bool {
        cfg!(unix) && self.address.starts_with('/')
    }

    /// Returns this host with a label that also names one of its IP addresses.
    pub(super) fn at(&self, ip: IpAddr) -> Host {
        let mut host = self.clone();
        if !self.is_hidden && self.address.parse() != Ok(ip) {
            host.label = format!("{} ({ip})", self.label);
        }
        host
    }

    pub(super) fn not_connected(&self, error: &io::Error) -> StoreError {
        StoreError::transient(format!("failed to connect to {} ({error})", self.label))
    }
}

/// Builds the list of hosts from the `host`, `hostaddr` and `port` parameters.
pub(super) fn hosts(parameters: &Parameters) -> Result<Vec<Host>, LockError> {
    let list = |name| {
        parameters
            .get(name)
            .unwrap_or_default()
            .split(',')
            .map(str::trim)
            .collect::<Vec<_>>()
    };
    let names = list("host");
    let addresses = list("hostaddr");
    let ports = list("port");
    let count = names.len().max(addresses.len());
    if ports.len() != 1 && ports.len() != count {
        return Err(bad(
            "port",
            "a single port number, or a list with one port for each host",
        ));
    }

    let host = |index: usize| {
        let [name, address, port] = [&names, &addresses, &ports].map(|list| {
            list.get(index)
                .or(list.first())
                .copied()
                .filter(|text| !text.is_empty())
        });
        let port = port
            .map_or(Ok(5432), str::parse)
            .map_err(|_| bad("port", &format!("a number up to 65535; {ENCODE}")))?;

        if address.is_some_and(|address| address.parse::<IpAddr>().is_err()) {
            return Err(bad("hostaddr", "an IP address"));
        }

        let name = name.or(address).unwrap_or("localhost");
        if !name.starts_with('/')
            && !name
                .chars()
                .all(|c| c.is_alphanumeric() || "-._:%".contains(c))
        {
            return Err(bad(
                "host",
                &format!("a host name, an IP address or a Unix socket directory; {ENCODE}"),
            ));
        }

        let address = address.unwrap_or(name).to_owned();
        // Hide the host if the URL is ambiguous. When a password contains an unescaped character,
        // what looks like the host may really be part of the password.
        let label = if parameters.is_ambiguous {
            format!(
                "the URL's host (not shown, because it is followed by an `@` and may be part of \
                 the password; {ENCODE})"
            )
        } else {
            format!("{address}:{port}")
        };
        Ok(Host {
            name: name.to_owned(),
            address,
            port,
            label,
            is_hidden: parameters.is_ambiguous,
        })
    };

    (0..count).map(host).collect()
}
