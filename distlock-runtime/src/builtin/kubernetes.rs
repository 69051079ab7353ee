//! The Kubernetes store, a client that implements `Service` for the algorithm in `coordination`.
//!
//! Each key is one `coordination.k8s.io` Lease, as in client-go's leader election. A Lease that has
//! a holder is the key's only node, so locks are exclusive and there is no queue.
//!
//! `lease` converts between Leases and nodes, `service` decides which requests to make, and `api`
//! sends them.

mod service;
mod lease;
mod rights;
mod api;
mod creations;
mod client;
mod connect;
mod throttle;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use self::api::Kubernetes;
use super::config::Setting::{ConnectTimeout, Credentials, PoolSize, Prefix, Tls};
use super::config::StoreConfig;
use super::coordination::CoordinatedStore;
use super::net::certificates::Pem;
use super::net::target::{Parsed, Target};
use super::net::url::Host;
use crate::store::Store;
use crate::types::error::{LockError, invalid};

/// The directory that contains a pod's token, its namespace and the cluster's CA certificate.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The protocols to offer through ALPN. A proxy in front of the API server may support only
/// HTTP/1.1.
const PROTOCOLS: &[&str] = &["h2", "http/1.1"];

/// The URL parameters that only this store has.
const PARAMETERS: &[&str] = &["server", "token_file"];

/// Where the Leases are stored, and where our bearer token comes from.
struct Cluster {
    target: Arc<Target>,
    /// The path below which a proxy serves the API. It is empty, or begins with a slash.
    base_path: String,
    namespace: String,
    /// The string that is prepended to each key.
    prefix: String,
    token_file: Option<PathBuf>,
}

/// Creates the store. Nothing is sent before the store is used.
pub(super) fn open(config: &StoreConfig) -> Result<Arc<dyn Store>, LockError> {
    config.check(
        "Kubernetes",
        &[Prefix, ConnectTimeout, Tls, Credentials],
        &[PoolSize],
    )?;

    let cluster = read(config.clone(), Path::new(SERVICE_ACCOUNT), |name| {
        std::env::var(name).ok()
    })?;
    let name = format!("{}, namespace {}", cluster.target, cluster.namespace);
    Ok(Arc::new(CoordinatedStore::new(
        name,
        Kubernetes::new(cluster)?,
        config.command_timeout(),
    )))
}

/// Parses the URL and the settings. `account` is the directory of the pod's service account, and
/// `variable` reads the environment.
///
/// With an explicit `server`, none of the pod's settings are used, because its token must not be
/// sent to another cluster.
fn read(
    mut config: StoreConfig,
    account: &Path,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Cluster, LockError> {
    let parsed = Parsed::new(config.url(), PARAMETERS)?;
    if parsed.login.is_some() {
        return Err(invalid(
            "url",
            "Kubernetes doesn't support a username or password in the URL; provide a token with \
             `?token_file=` or the `credentials` callback",
        ));
    }

    let mut namespace = parsed.location.trim_end_matches('/').to_owned();
    let mut token_file = parsed.parameters.get("token_file").map(PathBuf::from);
    let (hosts, base_path, is_tls) = if let Some(server) = parsed.parameters.get("server") {
        explicit_server(server, &config)?
    } else {
        let host = pod_server(variable)?;

        let mounted = |name| {
            let file = account.join(name);
            if file.exists() {
                return Ok(file);
            }
            Err(invalid(
                "url",
                format!(
                    "`{}` is missing; mount the pod's service account",
                    file.display()
                ),
            ))
        };

        if token_file.is_none() && config.credentials.0.is_none() {
            token_file = Some(mounted("token")?);
        }
        if config.certificates.roots.is_none() {
            config.certificates.roots = Some(Pem::file("url", "cacert", mounted("ca.crt")?));
        }
        if namespace.is_empty() {
            // An unreadable file leaves the namespace empty, which is refused below.
            std::fs::read_to_string(mounted("namespace")?)
                .unwrap_or_default()
                .trim()
                .clone_into(&mut namespace);
        }

        (vec![host], String::new(), true)
    };

    if namespace.len() > 63 || namespace.contains('.') || !lease::is_name(&namespace) {
        return Err(invalid(
            "url",
            "expected `kubernetes://<namespace>`, where the namespace has up to 63 lowercase \
             letters, digits or hyphens; to set the API server's address, use `?server=`",
        ));
    }

    let target = Target::new(
        "Kubernetes",
        hosts,
        is_tls.then_some(PROTOCOLS),
        &parsed,
        &config,
    )?;
    Ok(Cluster {
        target: target.into(),
        base_path,
        namespace,
        prefix: config.optional_prefix()?.unwrap_or_default().to_owned(),
        token_file,
    })
}

/// Parses the parameter `server`. Returns the hosts, the base path, and whether to use TLS.
fn explicit_server(
    server: &str,
    config: &StoreConfig,
) -> Result<(Vec<Host>, String, bool), LockError> {
    let is_tls = !server.contains("http://");
    let location = server.replace(if is_tls { "https://" } else { "http://" }, "");
    let (hosts, path) = location.split_at(location.find('/').unwrap_or(location.len()));
    let hosts = Host::list(hosts, if is_tls { 443 } else { 80 })?;

    if !path
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/-._~:%".contains(c))
        || path.contains("//")
    {
        return Err(invalid(
            "url",
            "the `server` parameter has an invalid path; specify the path only once, after the \
             last host, and without a query string",
        ));
    }

    let is_local = |host: &Host| {
        host.name == "localhost" || host.name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    };
    if !is_tls && (!hosts.iter().all(is_local) || config.certificates.option().is_some()) {
        let exception = "`http://` is allowed only for a local proxy such as `kubectl proxy`, \
            and only if no certificates are configured";
        return Err(invalid(
            "url",
            format!("the `server` parameter must use `https://`; {exception}"),
        ));
    }

    Ok((hosts, path.trim_end_matches('/').to_owned(), is_tls))
}

/// Returns the API server that a pod's environment names.
fn pod_server(variable: impl Fn(&str) -> Option<String>) -> Result<Host, LockError> {
    let port = variable("KUBERNETES_SERVICE_PORT").and_then(|port| port.parse().ok());
    match (variable("KUBERNETES_SERVICE_HOST"), port) {
        (Some(name), Some(port)) => Ok(Host { name, port }),
        _ => Err(invalid(
            "url",
            "this process is not running in a pod, so the URL must specify the API server; start \
             `kubectl proxy` and add `?server=http://127.0.0.1:8001`, or add \
             `?server=https://host:6443&token_file=..&cacert=..`",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(url: &str, is_in_pod: bool) -> String {
        let variable = |name: &str| {
            is_in_pod.then(|| {
                if name.ends_with("HOST") {
                    "::1"
                } else {
                    "6443"
                }
                .to_owned()
            })
        };
        match read(
            StoreConfig::of(url).unwrap(),
            Path::new("/no/account"),
            variable,
        ) {
            Ok(Cluster {
                target,
                base_path,
                namespace,
                token_file,
                ..
            }) => {
                format!("{target}{base_path} {namespace} {token_file:?}")
            }
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn an_explicit_server_does_not_use_the_pods_settings() {
        assert_eq!(
            described("kubernetes://shop/?server=https://api/k8s/c-1/", true),
            "Kubernetes at api:443/k8s/c-1 shop None"
        );
        assert_eq!(
            described("kubernetes://a?server=b:1&token_file=t", false),
            "Kubernetes at b:1 a Some(\"t\")"
        );
    }

    #[test]
    fn a_pod_uses_its_service_account() {
        let files = harness::certificates::Certificates::new();
        for (name, text) in [
            ("token", Vec::new()),
            ("ca.crt", files.pem("ca.pem")),
            ("namespace", b"shop\n".to_vec()),
        ] {
            std::fs::write(files.path(name), text).unwrap();
        }
        let variable = |name: &str| {
            Some(
                if name.ends_with("HOST") {
                    "::1"
                } else {
                    "6443"
                }
                .to_owned(),
            )
        };
        let Cluster {
            target,
            namespace,
            token_file,
            ..
        } = read(
            StoreConfig::of("kubernetes://").unwrap(),
            files.folder.path(),
            variable,
        )
        .unwrap();
        assert_eq!(
            format!("{target} {namespace}"),
            "Kubernetes at [::1]:6443 shop"
        );
        assert_eq!(
            (
                token_file,
                target
                    .tls
                    .as_ref()
                    .unwrap()
                    .certificates()
                    .roots
                    .map(|pem| pem.text)
            ),
            (Some(files.path("token").into()), Some(files.pem("ca.pem")))
        );
    }

    #[test]
    fn url_errors_explain_the_fix() {
        for (url, is_in_pod, expected) in [
            ("kubernetes://shop", false, "not running in a pod"),
            ("kubernetes://shop", true, "`/no/account/token` is missing"),
            ("kubernetes://?server=a", true, "<namespace>"),
            (
                "kubernetes://api.example:6443?server=a",
                false,
                "<namespace>",
            ),
            ("kubernetes://shop?server=http://a", false, "`https://`"),
            ("kubernetes://me:secret@shop", false, "`?token_file=`"),
        ] {
            assert!(
                described(url, is_in_pod).contains(expected),
                "{url}: {}",
                described(url, is_in_pod)
            );
        }
    }
}
