//! Tests TLS in each Redis topology, using a private certificate authority.

use harness::certificates::Certificates;
use harness::tied;
use redis::{Client, TlsCertificates};

use super::*;

/// A server that also accepts TLS, along with the certificates needed to trust it.
struct Secure {
    server: Server,
    url: String,
    port: String,
    authority: Vec<u8>,
    files: Certificates,
}

async fn secure() -> Secure {
    secure_for("no").await
}

/// Starts a server that accepts TLS. `clients` says whether clients must present a certificate, and
/// is either `yes` or `no`.
async fn secure_for(clients: &str) -> Secure {
    secure_with(clients, Server::options()).await
}

async fn secure_with(clients: &str, options: Options) -> Secure {
    let files = Certificates::new();
    let path = |name| files.path(name);
    let port = free_port().to_string();
    let options = options
        .directive("tls-port", &port)
        .directive("tls-cert-file", &path("cert.pem"))
        .directive("tls-key-file", &path("key.pem"))
        .directive("tls-ca-cert-file", &path("ca.pem"))
        .directive("tls-auth-clients", clients);
    let server = options.start().await;
    let authority = files.pem("ca.pem");
    Secure {
        server,
        url: format!("rediss://localhost:{port}"),
        port,
        authority,
        files,
    }
}

impl Secure {
    fn pem(&self, name: &str) -> Vec<u8> {
        self.files.pem(name)
    }

    /// Returns a builder that trusts the server.
    fn builder(&self) -> LockManagerBuilder {
        builder(self.url.as_str()).root_certificates(self.authority.clone())
    }

    /// Starts a sentinel that monitors the server. Returns the sentinel's process and URL.
    async fn sentinel(&self, clients: &str) -> (Ended, String) {
        let (port, folder) = (free_port(), self.files.folder.path());
        let file = folder.join("sentinel.conf");
        let tls = format!(
            "tls-cert-file cert.pem\ntls-key-file key.pem\ntls-ca-cert-file ca.pem\ntls-auth-clients {clients}\ntls-replication yes"
        );
        let monitor = format!("sentinel monitor secured 127.0.0.1 {} 1", self.port);
        std::fs::write(
            &file,
            format!("port 0\ntls-port {port}\n{tls}\nlogfile sentinel.log\n{monitor}\n"),
        )
        .unwrap();
        let mut command = tied::tied("redis-server");
        command.arg(&file).arg("--sentinel").current_dir(folder);
        let sentinel = Ended(tied::spawn(command).await);
        eventually("the sentinel to listen", || async {
            std::net::TcpStream::connect(("127.0.0.1", port)).is_ok()
        })
        .await;
        (
            sentinel,
            format!("rediss-sentinel://localhost:{port}#secured"),
        )
    }
}

#[tokio::test]
async fn a_custom_redis_client_uses_its_own_root_certificate() {
    let secure = secure().await;
    let certificates = TlsCertificates {
        client_tls: None,
        root_cert: Some(secure.authority.clone()),
    };
    let client = Client::build_with_tls(secure.url.as_str(), certificates).unwrap();
    let manager = base_builder().redis_client(client).build().await.unwrap();
    let guard = manager.lock("k").acquire().await.unwrap();
    assert_eq!(secure.server.keys().await, ["lock:{k}"]);
    guard.release().await.unwrap();
}

/// Runs as a child process: acquires and releases a lock, using the root certificates that its
/// environment variables point to.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn lock_once(arguments: &[&str]) {
    connect(arguments[0])
        .await
        .lock("k")
        .acquire()
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    emit("done", "");
}

/// The client runs in a child process, because the trusted certificates are set by an environment
/// variable.
#[tokio::test]
async fn the_system_root_certificates_are_trusted() {
    let secure = secure().await;
    let (sentinel, url) = secure.sentinel("no").await;
    let authority = secure.files.folder.path().join("ca.pem");
    let environment = [("SSL_CERT_FILE", authority.to_str().unwrap())];
    Child::spawn_with("tls: lock once", &[&url], &environment)
        .await
        .event("done")
        .await;
    assert!(
        secure.server.calls().await.contains_key("role"),
        "the server was not asked for its role"
    );
    drop(sentinel);
}

/// Connects, then acquires and releases a lock.
async fn locks(builder: LockManagerBuilder) -> Result<(), LockError> {
    builder
        .build()
        .await?
        .lock("k")
        .acquire()
        .await?
        .release()
        .await
}

/// Asserts that an error is permanent, is about certificates, and includes the address.
fn is_not_trusted(error: &LockError, says: &str) {
    let text = error.to_string();
    assert!(!error.is_transient(), "somebody has to mend it: {text}");
    assert!(
        text.contains("localhost") && text.contains(says) && text.contains("_certificate"),
        "{says}? {text}"
    );
}

/// Asserts that an error says that the server rejected our client certificate. The error is allowed
/// to be transient, because a race can prevent the client from reading the server's reason.
fn is_not_accepted(error: &LockError) {
    let text = error.to_string();
    assert!(
        text.contains("localhost") && text.contains("`client_certificate`"),
        "{text}"
    );
}

#[tokio::test]
async fn only_the_given_root_certificates_are_trusted() {
    let secure = secure().await;
    locks(secure.builder()).await.unwrap();
    let error = locks(
        secure
            .builder()
            .root_certificates(secure.pem("stranger.pem")),
    )
    .await
    .unwrap_err();
    is_not_trusted(&error, "UnknownIssuer");
    is_not_trusted(
        &locks(builder(&secure.url)).await.unwrap_err(),
        "UnknownIssuer",
    );
    let both = [secure.pem("stranger.pem"), secure.pem("ca.pem")].concat();
    locks(secure.builder().root_certificates(both))
        .await
        .unwrap();
}

#[tokio::test]
#[ignore = "races a clock"]
async fn all_connections_use_tls() {
    let secure = secure().await;
    let manager = || secure.builder().replica_acks(0).build();
    let (holder, waiter) = (manager().await.unwrap(), manager().await.unwrap());
    let call = Call::holding(&holder, "k", SHORT_TTL).await;
    until_renewed(&secure.server, "k").await;
    let waiting = tokio::spawn(waiter.lock("k").wait(FOREVER).fencing_token(true).acquire());
    eventually("the subscription", async || {
        channels(&secure.server).await.len() == 1
    })
    .await;
    assert!(secure.server.kill_clients("normal").await > 0);
    call.finished().await.unwrap();
    soon("the waiter", waiting)
        .await
        .unwrap()
        .unwrap()
        .release()
        .await
        .unwrap();
    let error = locks(
        secure
            .builder()
            .replica_acks(1)
            .command_timeout(3 * TIMEOUT),
    )
    .await
    .unwrap_err();
    assert!(error.to_string().contains("replicas"), "{error}");
}

#[tokio::test]
async fn a_client_certificate_is_sent() {
    let secure = secure_for("yes").await;
    is_not_accepted(&locks(secure.builder()).await.unwrap_err());
    let stranger = secure
        .builder()
        .client_certificate(secure.pem("stranger.pem"), secure.pem("stranger.key"));
    is_not_accepted(&locks(stranger).await.unwrap_err());
    locks(
        secure
            .builder()
            .client_certificate(secure.pem("client.pem"), secure.pem("client.key")),
    )
    .await
    .unwrap();
}

#[tokio::test]
async fn tls_works_with_sentinels() {
    let secure = secure_for("yes").await;
    let (_sentinel, url) = secure.sentinel("yes").await;
    let builder = || secure.builder().url(url.as_str());
    is_not_accepted(&locks(builder()).await.unwrap_err());
    let known = || builder().client_certificate(secure.pem("client.pem"), secure.pem("client.key"));
    is_not_trusted(
        &locks(known().root_certificates(secure.pem("stranger.pem")))
            .await
            .unwrap_err(),
        "UnknownIssuer",
    );
    locks(known()).await.unwrap();
}

/// Nodes report their TLS ports to a client that connects over TLS.
#[tokio::test]
async fn tls_works_with_a_cluster() {
    let options = Server::options()
        .directive("cluster-enabled", "yes")
        .directive("tls-cluster", "yes");
    let secure = secure_with(
        "yes",
        options.directive("cluster-port", &free_port().to_string()),
    )
    .await;
    secure
        .server
        .query::<()>(cmd("CLUSTER").arg("ADDSLOTSRANGE").arg(0).arg(16_383))
        .await
        .unwrap();
    let whole = || async {
        let info: String = secure
            .server
            .query(cmd("CLUSTER").arg("INFO"))
            .await
            .unwrap();
        info.contains("cluster_state:ok\r")
    };
    eventually("the cluster of one node", whole).await;
    let url = secure.url.replace("rediss://", "rediss-cluster://");
    let builder = || builder(url.as_str()).root_certificates(secure.authority.clone());
    let manager = builder()
        .client_certificate(secure.pem("client.pem"), secure.pem("client.key"))
        .build()
        .await
        .unwrap();
    let held = manager.lock("k").acquire().await.unwrap();
    let waiting = tokio::spawn(manager.lock("k").wait(FOREVER).acquire());
    held.release().await.unwrap();
    waiting.await.unwrap().unwrap().release().await.unwrap();
    let error = builder().build().await.unwrap_err();
    assert!(error.to_string().contains("certificate"), "{error}");
}

#[tokio::test]
async fn tls_works_with_redlock() {
    let (first, mut urls) = (secure().await, Vec::new());
    urls.push(first.url.clone());
    let mut others = Vec::new();
    for _ in 0..2 {
        let other = secure().await;
        urls.push(other.url.clone());
        others.push(other);
    }
    let all: Vec<u8> = [&first]
        .into_iter()
        .chain(&others)
        .flat_map(|secure| secure.authority.clone())
        .collect();
    let manager = base_builder()
        .redlock(urls)
        .root_certificates(all)
        .build()
        .await
        .unwrap();
    let guard = manager.lock("k").acquire().await.unwrap();
    eventually("the lock", async || {
        others[0].server.keys().await == ["lock:{k}"]
    })
    .await;
    guard.release().await.unwrap();
}

#[tokio::test]
async fn invalid_certificates_are_rejected() {
    let secure = secure().await;
    let (certificate, key) = (secure.pem("client.pem"), secure.pem("client.key"));
    let half = key[..key.len() / 2].to_vec();
    let client =
        |certificate: &[u8], key: &[u8]| secure.builder().client_certificate(certificate, key);
    let cases = [
        (
            secure.builder().root_certificates(""),
            "root_certificates",
            "no certificate",
        ),
        (
            secure.builder().root_certificates(key.clone()),
            "root_certificates",
            "no certificate",
        ),
        (
            secure
                .builder()
                .root_certificates(certificate[..200].to_vec()),
            "root_certificates",
            "malformed",
        ),
        (client(b"", &key), "client_certificate", "no certificate"),
        (client(&certificate, b""), "client_certificate", "key"),
        (client(&certificate, &half), "client_certificate", "key"),
        (
            client(&certificate, &certificate),
            "client_certificate",
            "key",
        ),
        (
            client(&certificate, &secure.pem("stranger.key")),
            "client_certificate",
            "together",
        ),
        (
            secure.builder().url("redis://localhost"),
            "root_certificates",
            "no TLS",
        ),
        (
            secure.builder().url("redis+unix:///socket"),
            "root_certificates",
            "no TLS",
        ),
        (
            secure.builder().url("redis-sentinel://localhost#s"),
            "root_certificates",
            "no TLS",
        ),
        (
            secure.builder().url("memory://"),
            "root_certificates",
            "no TLS",
        ),
        (
            secure.builder().store(MemoryStore::new()),
            "root_certificates",
            "no TLS",
        ),
        (
            secure
                .builder()
                .redis_client(Client::open(secure.url.as_str()).unwrap()),
            "root_certificates",
            "its own",
        ),
        (
            builder("redis://h").client_certificate("", ""),
            "client_certificate",
            "no TLS",
        ),
    ];
    let secret = String::from_utf8(key).unwrap();
    for (builder, named, told) in cases {
        let debug = format!("{builder:?}");
        let error = builder.build().await.unwrap_err();
        let LockError::InvalidOption { option, reason, .. } = &error else {
            panic!("{told}: {error:?}")
        };
        assert!(
            *option == named && reason.contains(told),
            "{named}: {told}? {error}"
        );
        for line in secret.lines().filter(|line| !line.starts_with("--")) {
            assert!(
                !format!("{debug} {error:?}").contains(line),
                "the private key is in the text"
            );
        }
    }
}

/// Kills a process when dropped.
struct Ended(std::process::Child);

impl Drop for Ended {
    fn drop(&mut self) {
        tied::end(&mut self.0);
    }
}

#[tokio::test]
async fn certificate_files_in_a_url_may_have_a_bom_and_can_be_rotated() {
    let secure = secure().await;
    let file = secure.files.path("rotated.pem");
    let bom = "\u{feff}".as_bytes();
    std::fs::write(&file, Certificates::new().pem("ca.pem")).unwrap();
    let url = format!("{}?cacert={file}", secure.url);
    let locks = builder(&url).build_lazy().unwrap();
    assert!(locks.ping().await.is_err());
    std::fs::write(
        &file,
        [bom, &secure.pem("stranger.pem"), bom, &secure.authority].concat(),
    )
    .unwrap();
    eventually("the new authority to count", async || {
        locks.ping().await.is_ok()
    })
    .await;
    crate::manager::config::prefixes_are_apart(&url).await;
}
