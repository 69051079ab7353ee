//! Chooses the store by the scheme of its URL, among the built-in and the registered schemes.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use super::config::Setting::{ConnectTimeout, Credentials, Keys, PoolSize, Prefix, SkipCheck, Tls};
use super::config::{Setting, StoreConfig};
use super::net::url::unquoted;
use super::{MemoryStore, redis};
use crate::base::sync::Mutex;
use crate::store::Store;
use crate::types::error::{LockError, invalid};

/// A new store, or the mistake in its configuration.
type Opened = Result<Arc<dyn Store>, LockError>;
/// A function that creates a store from its configuration.
type Open = Arc<dyn Fn(&StoreConfig) -> Opened + Send + Sync>;

/// Expands to the [`Open`] of a store. Without the store's feature, it returns an error that names
/// the feature, which is also the store's scheme.
macro_rules! with_feature {
    ($feature:literal, $store:ident) => {
        Arc::new(|config| {
            #[cfg(feature = $feature)]
            return super::$store::open(config);
            #[cfg(not(feature = $feature))]
            {
                let _ = config;
                Err(invalid(
                    "url",
                    concat!(
                        "`",
                        $feature,
                        "://` needs the feature `",
                        $feature,
                        "` of distlock"
                    ),
                ))
            }
        })
    };
}

/// The stores of this process, by their schemes in lower case.
static SCHEMES: LazyLock<Mutex<BTreeMap<String, Open>>> = LazyLock::new(|| {
    let built_in: [(&[&str], Open); 8] = [
        (redis::SCHEMES, Arc::new(redis::open)),
        (
            &["postgres", "postgresql"],
            with_feature!("postgres", postgres),
        ),
        (&["mysql", "mariadb"], with_feature!("mysql", mysql)),
        (&["etcd", "etcds"], with_feature!("etcd", etcd)),
        (
            &["zookeeper", "zookeepers"],
            with_feature!("zookeeper", zookeeper),
        ),
        (&["kubernetes"], with_feature!("kubernetes", kubernetes)),
        #[cfg(any(unix, windows))]
        (&["file"], with_feature!("file", file)),
        #[cfg(not(any(unix, windows)))]
        (
            &["file"],
            Arc::new(|_| {
                Err(invalid(
                    "url",
                    "`file://` is only for Unix and Windows; use a server, or `memory://` in tests",
                ))
            }),
        ),
        (&["memory"], Arc::new(open_memory)),
    ];

    let all = built_in.iter().flat_map(|(schemes, open)| {
        schemes
            .iter()
            .map(|scheme| ((*scheme).to_owned(), open.clone()))
    });
    Mutex::new(all.collect())
});

/// The settings that only cause a warning for `memory://` and for a store object. Tests swap the
/// store and keep the rest of the builder, so these must not be errors.
const HARMLESS: &[Setting] = &[
    Prefix,
    Keys,
    ConnectTimeout,
    SkipCheck,
    Credentials,
    PoolSize,
];

/// The store that a builder was given, or how to create it.
pub(crate) enum Source {
    Url(String),
    /// The URLs of independent Redis servers.
    Redlock(Vec<String>),
    RedisClient(Box<::redis::Client>),
    Store(Arc<dyn Store>),
}

impl Source {
    /// Creates the store. Nothing is sent yet.
    pub(crate) fn open(self, config: StoreConfig) -> Opened {
        match self {
            Source::Url(url) => open_url(unquoted(&url), config),
            Source::Redlock(urls) => redis::open_redlock(&urls, &config),
            Source::RedisClient(client) => redis::open_client(&client, &config),
            Source::Store(store) => config
                .check("a store of your own", &[], HARMLESS)
                .map(|()| store),
        }
    }
}

/// Registers a custom store for a scheme, for the whole process. Fails if the scheme is invalid or
/// taken.
pub(crate) fn register(
    scheme: &str,
    open: impl Fn(&StoreConfig) -> Opened + Send + Sync + 'static,
) -> Result<(), LockError> {
    let scheme = scheme.to_ascii_lowercase();
    let is_scheme = !scheme.is_empty()
        && scheme
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c));

    let mut schemes = SCHEMES.lock();
    if !is_scheme || schemes.contains_key(&scheme) {
        return Err(invalid(
            "scheme",
            "it must be a new name of letters, digits, `+`, `-` and `.`, without `://`",
        ));
    }

    let name = format!("`{scheme}://`");
    let checked = move |config: &StoreConfig| {
        config.check(
            &name,
            &[Prefix, ConnectTimeout, Tls, Credentials],
            &[PoolSize, SkipCheck],
        )?;
        open(&StoreConfig {
            certificates: config.certificates.read()?,
            ..config.clone()
        })
    };

    schemes.insert(scheme, Arc::new(checked));
    Ok(())
}

fn open_url(url: &str, mut config: StoreConfig) -> Opened {
    if url.contains(" #") || url.contains("\t#") {
        let reason = "it has a comment; move that to a line of its own, or write a `#` that you \
                      mean as `%23`";
        return Err(invalid("url", reason));
    }

    let scheme = url
        .split_once("://")
        .map(|(scheme, _)| scheme)
        .or(is_memory(url).then_some("memory"));

    // Clone the map, so that the application's `open` runs outside the mutex.
    let schemes = SCHEMES.lock().clone();
    let scheme = scheme.unwrap_or_default().to_ascii_lowercase();
    if let Some(open) = schemes.get(&scheme) {
        let url = if redis::SCHEMES.contains(&scheme.as_str()) {
            &config.take_keys(url)?
        } else {
            url
        };
        return open(&config.with_url(url)?);
    }

    // The error doesn't quote the URL, because it may have a password.
    let known: Vec<_> = schemes
        .keys()
        .map(|scheme| format!("`{scheme}://`"))
        .collect();
    let fix = match url.split_once(':') {
        Some(("jdbc", _)) => "remove `jdbc:`: ",
        Some((scheme, _)) if scheme.starts_with("mysql") || scheme.starts_with("mariadb") => {
            "write `mysql://` without the name of a driver: "
        }
        Some((scheme, _)) if scheme.starts_with("postgres") => {
            "write `postgres://` without the name of a driver: "
        }
        Some((drive, _)) if drive.len() == 1 => "write `file://` before a folder: ",
        _ if url.starts_with('/') => "write `file://` before a folder: ",
        _ => "",
    };
    Err(invalid(
        "url",
        format!("{fix}it must begin with one of {}", known.join(", ")),
    ))
}

fn open_memory(config: &StoreConfig) -> Opened {
    if !is_memory(config.url()) {
        return Err(invalid("url", "`memory://` takes nothing behind it"));
    }
    config.check("`memory://`", &[], HARMLESS)?;

    let store = MemoryStore::new();
    store.warn_if_in_memory();
    Ok(Arc::new(store))
}

/// Returns `true` for `memory:`, with or without slashes.
fn is_memory(url: &str) -> bool {
    url.trim_end_matches('/').eq_ignore_ascii_case("memory:")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_whose_feature_is_off_names_it() {
        for (feature, is_on) in [
            ("mysql", cfg!(feature = "mysql")),
            ("etcd", cfg!(feature = "etcd")),
            ("zookeeper", cfg!(feature = "zookeeper")),
            ("kubernetes", cfg!(feature = "kubernetes")),
        ] {
            let error = open_url(&format!("{feature}://host?wrong=1"), StoreConfig::default())
                .unwrap_err()
                .to_string();
            let expected = if is_on {
                "`wrong`".to_owned()
            } else {
                format!("needs the feature `{feature}`")
            };
            assert!(error.contains(&expected), "{error}");
        }
    }
}
