//! Keeps exclusive locks in `coordination.k8s.io` Leases, as client-go's leader election does. A Lease with a holder is a key's only node.

mod service;
mod lease;
mod rights;
mod api;
mod throttle;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use self::api::Api;
use self::rights::Rights;
use self::service::Kubernetes;
use super::coordination::target::{Host, Parsed, Target};
use super::coordination::{CoordinatedStore, Settings};
use crate::LockError;
use crate::error::invalid;
use crate::store::Store;

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

struct Cluster {
    target: Target,
    namespace: String,
    token_file: Option<PathBuf>,
}

/// Makes a store. Nothing is sent before the store is used.
pub(crate) fn open(url: &str, settings: &Settings) -> Result<Arc<dyn Store>, LockError> {
    let cluster = read(url, settings, Path::new(SERVICE_ACCOUNT), |name| std::env::var(name).ok())?;
    Ok(Arc::new(CoordinatedStore::new(Kubernetes(Api::new(cluster)?, Rights::default()))))
}

/// With an explicit server, nothing of the pod is used: its token must not reach another cluster.
fn read(
    url: &str,
    settings: &Settings,
    account: &Path,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Cluster, LockError> {
    let mut parsed = Parsed::new(url, &["server", "token_file"])?;
    if parsed.login.is_some() {
        return Err(invalid(
            "url",
            "Kubernetes takes no password; write `?token_file=`, or use the `credentials` callback",
        ));
    }
    let (mut namespace, mut token_file) =
        (parsed.location.trim_end_matches('/').to_owned(), parsed.parameters.get("token_file").map(PathBuf::from));
    let hosts = if let Some(server) = parsed.parameters.get("server") {
        if server.contains("http://") {
            return Err(invalid("url", "the `server` must use `https://`"));
        }
        Host::list(server.replace("https://", "").trim_end_matches('/'), 443)?
    } else {
        let host = pod_server(variable)?;
        let mounted = |name| {
            let missing = || {
                invalid(
                    "url",
                    format!("`{}` is missing; mount the pod's service account", account.join(name).display()),
                )
            };
            Some(account.join(name)).filter(|file| file.exists()).ok_or_else(missing)
        };
        if token_file.is_none() && settings.credentials.0.is_none() {
            token_file = Some(mounted("token")?);
        }
        if settings.certificates.roots.is_none() && !parsed.parameters.contains_key("cacert") {
            parsed.parameters.insert("cacert".to_owned(), mounted("ca.crt")?.display().to_string());
        }
        if namespace.is_empty() {
            std::fs::read_to_string(mounted("namespace")?).unwrap_or_default().trim().clone_into(&mut namespace);
        }
        vec![host]
    };
    if namespace.len() > 63 || namespace.contains('.') || !lease::is_name(&namespace) {
        return Err(invalid(
            "url",
            "write `kubernetes://<namespace>`, with lower-case letters, digits and `-`; an address goes into `?server=`",
        ));
    }
    Ok(Cluster { target: Target::new("Kubernetes", hosts, true, &parsed, settings)?, namespace, token_file })
}

fn pod_server(variable: impl Fn(&str) -> Option<String>) -> Result<Host, LockError> {
    let port = variable("KUBERNETES_SERVICE_PORT").and_then(|port| port.parse().ok());
    let outside =
        || invalid("url", "this process runs in no pod; add `?server=https://host:6443&token_file=..&cacert=..`");
    variable("KUBERNETES_SERVICE_HOST").zip(port).map(|(name, port)| Host { name, port }).ok_or_else(outside)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(url: &str, is_in_pod: bool) -> String {
        let variable = |name: &str| is_in_pod.then(|| if name.ends_with("HOST") { "::1" } else { "6443" }.to_owned());
        match read(url, &Settings::default(), Path::new("/no/account"), variable) {
            Ok(Cluster { target, namespace, token_file }) => format!("{target} {namespace} {token_file:?}"),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn an_explicit_server_gets_nothing_of_the_pod() {
        assert_eq!(described("kubernetes://shop/?server=https://api/", true), "Kubernetes at api:443 shop None");
        assert_eq!(described("kubernetes://a?server=b:1&token_file=t", false), "Kubernetes at b:1 a Some(\"t\")");
    }

    #[test]
    fn a_pod_has_its_account() {
        let files = harness::certificates::Certificates::new();
        for (name, text) in [("token", Vec::new()), ("ca.crt", files.pem("ca.pem")), ("namespace", b"shop\n".to_vec())]
        {
            std::fs::write(files.path(name), text).unwrap();
        }
        let variable = |name: &str| Some(if name.ends_with("HOST") { "::1" } else { "6443" }.to_owned());
        let Cluster { target, namespace, token_file } =
            read("kubernetes://", &Settings::default(), files.folder.path(), variable).unwrap();
        assert_eq!(format!("{target} {namespace}"), "Kubernetes at [::1]:6443 shop");
        assert_eq!(
            (token_file, target.certificates().unwrap().roots),
            (Some(files.path("token").into()), Some(files.pem("ca.pem")))
        );
    }

    #[test]
    fn mistakes_name_their_fix() {
        for (url, is_in_pod, expected) in [
            ("kubernetes://shop", false, "runs in no pod"),
            ("kubernetes://shop", true, "`/no/account/token` is missing"),
            ("kubernetes://?server=a", true, "<namespace>"),
            ("kubernetes://api.example:6443?server=a", false, "<namespace>"),
            ("kubernetes://shop?server=http://a", false, "`https://`"),
            ("kubernetes://me:secret@shop", false, "`?token_file=`"),
        ] {
            assert!(described(url, is_in_pod).contains(expected), "{url}: {}", described(url, is_in_pod));
        }
    }
}
