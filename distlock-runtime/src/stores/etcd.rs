//! Keeps locks in etcd. A node is the key `<prefix><key>/<name>`, as for `etcdctl lock`.

mod service;
mod operator;
mod layout;
mod requests;
mod batches;
mod sender;
mod leases;
mod client;
mod messages;

use std::sync::Arc;

use self::service::Etcd;
use super::coordination::target::{Host, Parsed, Target};
use super::coordination::{CoordinatedStore, Settings};
use crate::LockError;
use crate::error::invalid;
use crate::store::Store;

const PORT: u16 = 2379;

/// Makes a store. Nothing is sent before the store is used.
pub(crate) fn open(url: &str, settings: &Settings) -> Result<Arc<dyn Store>, LockError> {
    let (target, prefix) = read(url, settings)?;
    Ok(Arc::new(CoordinatedStore::new(Etcd::new(target, prefix)?)))
}

fn read(url: &str, settings: &Settings) -> Result<(Target, String), LockError> {
    let parsed = Parsed::new(url, &["prefix"])?;
    // `ETCDCTL_ENDPOINTS` has a scheme before each host.
    let is_tls =
        url.to_ascii_lowercase().starts_with("etcds:") || parsed.location.to_ascii_lowercase().contains("https://");
    let hosts = parsed.location.to_ascii_lowercase().replace("https://", "").replace("http://", "").replace("/,", ",");
    let hosts = hosts.trim_end_matches('/');
    if hosts.contains('/') {
        return Err(invalid("url", "etcd takes no path; to choose where the keys are, write `?prefix=`"));
    }
    let prefix = parsed.parameters.get("prefix").unwrap_or(&settings.prefix).clone();
    if prefix != settings.prefix && settings.prefix != super::PREFIX {
        return Err(invalid("prefix", "the URL has another one; remove one of them"));
    }
    Ok((Target::new("etcd", Host::list(hosts, PORT)?, is_tls, &parsed, settings)?, prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read_as_people_paste_them() {
        for (url, expected) in [
            ("etcd://a", "etcd at a:2379 false lock:"),
            ("ETCDS://u:p@a:1,b/?prefix=%2Flocks/", "etcd at a:1,b:2379 true /locks/"),
            ("etcd://http://a:1/,http://b:2", "etcd at a:1,b:2 false lock:"),
            ("etcd://http://a:1, HTTPS://b:2?prefix=", "etcd at a:1,b:2 true "),
        ] {
            let (target, prefix) = read(url, &Settings::default()).unwrap();
            assert_eq!(format!("{target} {} {prefix}", target.is_tls), expected);
        }
    }

    #[test]
    fn mistakes_name_their_fix() {
        for (url, expected) in [
            ("etcd://a/locks", "`?prefix=`"),
            ("etcd://a?timeout=1", "`timeout`"),
            ("etcds://a?cacert=/missing", "`cacert` can't be read"),
            ("etcds://a?cert=Cargo.toml", "belong together"),
            ("etcd://a?cacert=Cargo.toml", "`etcds://`"),
            ("etcds://a?cacert=Cargo.toml", "no certificate"),
        ] {
            let error = read(url, &Settings::default()).err().unwrap().to_string();
            assert!(error.contains(expected), "{url}: {error}");
        }
    }
}
