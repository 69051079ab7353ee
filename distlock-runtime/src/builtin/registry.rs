//! Chooses a built-in or registered store based on the URL's scheme.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use distlock_duration::unquoted;

use super::config::Setting::{ConnectTimeout, Credentials, Keys, PoolSize, Prefix, SkipCheck, Tls};
use super::config::{PREFIX, Setting, StoreConfig};
use super::{MemoryStore, input, redis};
use crate::base::sync::Mutex;
use crate::store::Store;
use crate::types::error::{LockError, invalid};

/// A new store, or a configuration error.
type Opened = Result<Arc<dyn Store>, LockError>;
/// A function that creates a store from its configuration.
type Open = Arc<dyn Fn(&StoreConfig) -> Opened + Send + Sync>;

/// Expands to a store's [`Open`] function. If the store's feature is disabled, the function returns
/// an error that names the feature. The feature has the same name as the URL scheme.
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
                        "://` requires distlock's `",
                        $feature,
                        "` feature"
                    ),
                ))
            }
        })
    };
}

/// The stores available in this process, indexed by lowercase scheme.
static SCHEMES: LazyLock<Mutex<BTreeMap<String, Open>>> =
    LazyLock::new(|| Mutex::new(BUILT_IN.clone()));

/// The built-in stores, indexed by lowercase scheme.
static BUILT_IN: LazyLock<BTreeMap<String, Open>> = LazyLock::new(|| {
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
                    "`file://` is only supported on Unix and Windows; use a server such as Redis, \
                     or `memory://` in tests",
                ))
            }),
        ),
        (&["memory"], Arc::new(open_memory)),
    ];

    // Don't use `collect`, which would compile a sort for this map.
    let mut all = BTreeMap::new();
    for (schemes, open) in built_in {
        for scheme in schemes {
            all.insert((*scheme).to_owned(), open.clone());
        }
    }
    all
});

/// The settings that `memory://` and store objects ignore with a warning. They must not cause
/// errors, because tests swap out the store and leave the rest of the builder unchanged.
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
    /// Creates the store, without sending any requests.
    pub(crate) fn open(self, config: StoreConfig) -> Opened {
        match self {
            Source::Url(url) => open_url(unquoted(&url), config),
            Source::Redlock(urls) => redis::open_redlock(&urls, &config),
            Source::RedisClient(client) => redis::open_client(&client, &config),
            Source::Store(store) => config
                .check("a custom store", &[], HARMLESS)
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
            "the scheme is invalid or already registered; choose an unused name made of letters, \
             digits, `+`, `-` and `.` (leave out `://`)",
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

fn open_url(url: &str, config: StoreConfig) -> Opened {
    if url.contains(" #") || url.contains("\t#") {
        let reason = "the URL contains a comment; move the comment to its own line, or encode the \
            `#` as `%23` if it is part of the URL";
        return Err(invalid("url", reason));
    }

    // Clone the map, so that the application's `open` runs outside the mutex.
    let schemes = SCHEMES.lock().clone();
    if let Some(open) = schemes.get(&scheme_of(url)) {
        return open(&configure(url, config)?);
    }

    // The error doesn't quote the URL, because it may have a password.
    let fix = match url.split_once(':') {
        Some(("jdbc", _)) => "remove `jdbc:` from the start of the URL",
        Some((scheme, _)) if scheme.starts_with("mysql") || scheme.starts_with("mariadb") => {
            "use `mysql://` without a driver name"
        }
        Some((scheme, _)) if scheme.starts_with("postgres") => {
            "use `postgres://` without a driver name"
        }
        Some((drive, _)) if drive.len() == 1 => "to use a directory, put `file://` before its path",
        _ if url.starts_with('/') => "to use a directory, put `file://` before its path",
        _ if is_connection_string(url) => {
            "use a URL such as `postgres://user@host/database?prefix=billing&sslmode=require` \
             instead of `name=value` pairs"
        }
        _ => {
            let known: Vec<_> = schemes
                .keys()
                .map(|scheme| format!("`{scheme}://`"))
                .collect();
            let reason = format!("the URL must begin with one of {}", known.join(", "));
            return Err(invalid("url", reason));
        }
    };
    Err(invalid("url", fix))
}

/// Returns the scheme of a URL in lower case, or an empty string if it has none.
fn scheme_of(url: &str) -> String {
    let scheme = url.split_once("://").map(|(scheme, _)| scheme);
    let scheme = scheme.or(is_memory(url).then_some("memory"));
    scheme.unwrap_or_default().to_ascii_lowercase()
}

/// Returns `true` for text such as `host=db user=app`, which libpq and ADO.NET accept.
fn is_connection_string(url: &str) -> bool {
    let is_name = |name: &str| name.chars().all(|c| c.is_alphabetic() || " _".contains(c));
    !url.contains("://") && url.split_once('=').is_some_and(|(name, _)| is_name(name))
}

/// Adds a URL and its shared settings to `config`.
fn configure(url: &str, mut config: StoreConfig) -> Result<StoreConfig, LockError> {
    let scheme = scheme_of(url);

    // A custom store defines its own syntax.
    if BUILT_IN.contains_key(&scheme) {
        input::check_url(url)?;
    }

    if redis::SCHEMES.contains(&scheme.as_str()) {
        let url = config.take_keys(url)?;
        return config.with_url(&url);
    }
    config.with_url(url)
}

/// Returns the prefix that a built-in store applies, given its URL and the builder's `prefix`.
pub(crate) fn prefix_in_use(url: &str, setting: Option<&str>) -> Option<String> {
    let url = unquoted(url);
    let settings = StoreConfig {
        prefix: setting.map(str::to_owned),
        ..StoreConfig::default()
    };
    let config = configure(url, settings).ok()?;

    let prefix = match scheme_of(url).as_str() {
        scheme if redis::SCHEMES.contains(&scheme) => config.redis_prefix().ok(),
        "etcd" | "etcds" => config.prefix().or(Some(PREFIX)),
        #[cfg(any(feature = "mysql", feature = "file"))]
        "mysql" | "mariadb" | "file" => config.short_prefix().ok().filter(|it| !it.is_empty()),
        "memory" => None,
        _ => config.prefix(),
    };
    prefix.map(str::to_owned)
}

fn open_memory(config: &StoreConfig) -> Opened {
    if !is_memory(config.url()) {
        return Err(invalid(
            "url",
            "unexpected text after `memory://`; remove the host, path or unsupported parameter",
        ));
    }
    config.check("`memory://`", &[], HARMLESS)?;

    let store = MemoryStore::new();
    store.capabilities("").warn_if_in_memory();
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
                format!("requires distlock's `{feature}` feature")
            };
            assert!(error.contains(&expected), "{error}");
        }
    }
}
