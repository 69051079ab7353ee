//! Chooses the store.

use std::sync::Arc;

use super::settings::Setting::{ConnectTimeout, Credentials, PoolSize, Prefix, ReplicaAcks, SkipCheck, Tls};
use super::settings::{Setting, Settings};
use crate::error::invalid;
use crate::store::Store;
use crate::stores::{CONNECT_TIMEOUT, MemoryStore, redis, unquoted};
use crate::{LockError, events};

type Opened = Result<Arc<dyn Store>, LockError>;
type Open = fn(&str, &Settings) -> Opened;

/// Each store with its URL schemes.
const STORES: &[(&[&str], Open)] = &[
    (redis::SCHEMES, |url, settings| open_redis(&redis::Source::Url(url.to_owned()), settings)),
    (&["postgres", "postgresql"], open_postgres),
    (&["etcd", "etcds"], open_etcd),
    (&["zookeeper", "zookeepers"], open_zookeeper),
    (&["kubernetes"], open_kubernetes),
    (&["memory"], open_memory),
];

/// Tests swap the store and keep the rest of the builder, so these are no error without a server.
const HARMLESS: &[Setting] = &[Prefix, ConnectTimeout, SkipCheck, Credentials, PoolSize];

/// Where the locks are.
pub(super) enum Source {
    Unset,
    Url(String),
    Redis(redis::Source),
    Store(Arc<dyn Store>),
}

impl Source {
    /// Makes the store. Nothing is sent yet.
    pub(super) fn open(&self, settings: &Settings) -> Opened {
        match self {
            Source::Unset => Err(invalid("url", "none is set; call `.url(\"redis://host\")` on the builder")),
            Source::Url(url) => open_url(unquoted(url), settings),
            Source::Redis(source) => open_redis(source, settings),
            Source::Store(store) => settings.check("a store of your own", &[], HARMLESS).map(|()| store.clone()),
        }
    }
}

fn open_url(url: &str, settings: &Settings) -> Opened {
    let scheme = url.split_once("://").map(|(scheme, _)| scheme).or(is_memory(url).then_some("memory"));
    let scheme = scheme.unwrap_or_default().to_ascii_lowercase();
    if let Some((_, open)) = STORES.iter().find(|(schemes, _)| schemes.contains(&scheme.as_str())) {
        return open(url, settings);
    }
    // The error doesn't quote the URL, because it may have a password.
    let known: Vec<_> =
        STORES.iter().flat_map(|(schemes, _)| *schemes).map(|scheme| format!("`{scheme}://`")).collect();
    Err(invalid("url", format!("it must begin with one of {}", known.join(", "))))
}

fn open_redis(source: &redis::Source, settings: &Settings) -> Opened {
    settings.check("Redis", &[Prefix, ConnectTimeout, Tls, Credentials, ReplicaAcks, SkipCheck], &[PoolSize])?;
    let settings = redis::Settings {
        prefix: settings.prefix.clone(),
        connect_timeout: settings.connect_timeout.unwrap_or(CONNECT_TIMEOUT),
        certificates: settings.certificates.clone(),
        credentials: settings.credentials.clone(),
        replica_acks: settings.replica_acks,
        skipped_checks: settings.skipped_checks.clone(),
    };
    redis::open(source, &settings)
}

#[cfg(feature = "postgres")]
fn open_postgres(url: &str, settings: &Settings) -> Opened {
    use crate::stores::postgres;

    settings.check("PostgreSQL", &[Setting::Schema, ConnectTimeout, Tls, Credentials, PoolSize], &[])?;
    let (schema, certificates) = (settings.schema.as_deref(), &settings.certificates);
    postgres::open(
        url,
        &postgres::Settings {
            schema,
            connect_timeout: settings.connect_timeout,
            certificates,
            credentials: settings.credentials.clone(),
            pool_size: settings.pool_size,
        },
    )
}

#[cfg(feature = "etcd")]
fn open_etcd(url: &str, settings: &Settings) -> Opened {
    settings.check("etcd", &[Prefix, ConnectTimeout, Tls, Credentials], &[PoolSize])?;
    crate::stores::etcd::open(url, &settings.for_coordination())
}

#[cfg(feature = "zookeeper")]
fn open_zookeeper(url: &str, settings: &Settings) -> Opened {
    settings.check("ZooKeeper", &[ConnectTimeout, Tls, Credentials], &[PoolSize])?;
    crate::stores::zookeeper::open(url, &settings.for_coordination())
}

#[cfg(feature = "kubernetes")]
fn open_kubernetes(url: &str, settings: &Settings) -> Opened {
    settings.check("Kubernetes", &[ConnectTimeout, Tls, Credentials], &[PoolSize])?;
    crate::stores::kubernetes::open(url, &settings.for_coordination())
}

/// Without its feature, a store's URL is refused. Each scheme has the name of its feature.
macro_rules! without_feature {
    ($($open:ident: $feature:literal),*) => {$(
        #[cfg(not(feature = $feature))]
        fn $open(_: &str, _: &Settings) -> Opened {
            Err(invalid("url", concat!("`", $feature, "://` needs the feature `", $feature, "` of distlock")))
        }
    )*};
}

without_feature!(open_postgres: "postgres", open_etcd: "etcd", open_zookeeper: "zookeeper", open_kubernetes: "kubernetes");

fn open_memory(url: &str, settings: &Settings) -> Opened {
    if !is_memory(url) {
        return Err(invalid("url", "`memory://` takes nothing behind it"));
    }
    settings.check("`memory://`", &[], HARMLESS)?;
    events::in_memory();
    Ok(Arc::new(MemoryStore::new()))
}

fn is_memory(url: &str) -> bool {
    url.trim_end_matches('/').eq_ignore_ascii_case("memory:")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_whose_feature_is_off_names_it() {
        for (feature, is_on) in [
            ("etcd", cfg!(feature = "etcd")),
            ("zookeeper", cfg!(feature = "zookeeper")),
            ("kubernetes", cfg!(feature = "kubernetes")),
        ] {
            let error = open_url(&format!("{feature}://host?wrong=1"), &Settings::default()).unwrap_err().to_string();
            let expected = if is_on { "`wrong`".to_owned() } else { format!("needs the feature `{feature}`") };
            assert!(error.contains(&expected), "{error}");
        }
    }
}
