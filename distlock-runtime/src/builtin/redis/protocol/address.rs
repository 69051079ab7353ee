//! Parses the addresses that cluster nodes and sentinels report.

use redis::{ConnectionAddr, ConnectionInfo, Value};

use crate::builtin::net::url::Host;

impl Host {
    /// Parses `host:port`. The host may be an IPv6 address, with or without brackets, or empty.
    pub(crate) fn parse(text: &str) -> Option<Host> {
        let (host, port) = text.rsplit_once(':')?;
        let host = host.strip_circumfix('[', ']').unwrap_or(host);
        Some(Host {
            name: host.to_owned(),
            port: port.parse().ok()?,
        })
    }

    /// Returns a copy of the settings in `template` that connects to this address.
    pub(crate) fn with_settings(&self, template: &ConnectionInfo) -> ConnectionInfo {
        let Host { name: host, port } = self.clone();
        let at = match template.addr().clone() {
            ConnectionAddr::TcpTls {
                insecure,
                tls_params,
                ..
            } => ConnectionAddr::TcpTls {
                host,
                port,
                insecure,
                tls_params,
            },
            _ => ConnectionAddr::Tcp(host, port),
        };
        template.clone().set_addr(at)
    }
}

/// Returns the text of a string reply, such as a host, a port or a role.
pub(crate) fn text(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        Value::SimpleString(text) => Some(text.clone()),
        _ => None,
    }
}

/// Returns the elements of an array, or an empty slice for any other value.
pub(crate) fn elements(value: &Value) -> &[Value] {
    if let Value::Array(values) = value {
        values
    } else {
        &[]
    }
}

#[cfg(test)]
mod tests {
    use super::Host;

    #[test]
    fn hosts_may_be_names_ipv4_ipv6_or_empty() {
        let read = |text| Host::parse(text).map(|address| (address.to_string(), address.name));
        assert_eq!(
            read("10.0.0.1:6379"),
            Some(("10.0.0.1:6379".to_owned(), "10.0.0.1".to_owned()))
        );
        assert_eq!(
            read("2001:db8::1:6379"),
            Some(("[2001:db8::1]:6379".to_owned(), "2001:db8::1".to_owned()))
        );
        assert_eq!(
            read("[::1]:6379"),
            Some(("[::1]:6379".to_owned(), "::1".to_owned()))
        );
        assert_eq!(read(":6379"), Some((":6379".to_owned(), String::new())));
        assert_eq!(
            (read("host"), read("host:x"), read("host:70000")),
            (None, None, None)
        );
    }
}
