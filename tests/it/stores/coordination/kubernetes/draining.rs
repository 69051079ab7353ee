//! Tests the client against a server that accepts connections but doesn't process any requests,
//! like a draining proxy.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use harness::certificates::Certificates;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use tokio::net::TcpListener;

use crate::fixture::builder;

#[tokio::test]
#[ignore = "races a clock"]
async fn unprocessed_requests_are_resent_with_backoff() {
    let files = Certificates::new();
    let config = http2_config(&files);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!(
        "kubernetes://shop?server=https://{}&cacert={}",
        listener.local_addr().unwrap(),
        files.path("ca.pem")
    );

    let connections = Arc::new(AtomicUsize::new(0));
    let accepted = connections.clone();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            accepted.fetch_add(1, Relaxed);
            let tls = ServerConnection::new(config.clone()).unwrap();
            std::thread::spawn(move || go_away(tls, socket.into_std()?));
        }
    });

    let builder = builder(url).command_timeout(Duration::from_secs(1));
    let locks = builder.build_lazy().unwrap();

    // Retry the whole scenario, because on a slow machine a request can time out before it is
    // resent.
    harness::eventually::eventually("a resent request", async || {
        let error = locks.status("k").await.unwrap_err();
        let count = connections.swap(0, Relaxed);
        assert!(count <= 60, "{count} connections before: {error}");
        count > 2
    })
    .await;
}

fn http2_config(files: &Certificates) -> Arc<ServerConfig> {
    let certificate = CertificateDer::from_pem_slice(&files.pem("cert.pem")).unwrap();
    let key = PrivateKeyDer::from_pem_slice(&files.pem("key.pem")).unwrap();
    #[allow(
        deprecated,
        reason = "distlock's `tls` feature builds only this provider"
    )]
    let provider = Arc::new(rustls::crypto::ring::default_provider());

    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(config)
}

/// Replies to the first request with a GOAWAY frame, which tells the client that no stream was
/// processed.
fn go_away(tls: ServerConnection, socket: TcpStream) -> io::Result<u64> {
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    const GOAWAY: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    const PREFACE_BYTES: usize = 24;
    const HEADERS: u8 = 1;

    socket.set_nonblocking(false)?;
    socket.set_nodelay(true)?;
    let mut stream = StreamOwned::new(tls, socket);
    stream.read_exact(&mut [0; PREFACE_BYTES])?;
    stream.write_all(&SETTINGS)?;

    let mut frame = [0; 9];
    while frame[3] != HEADERS {
        stream.read_exact(&mut frame)?;
        let length = u16::from_be_bytes([frame[1], frame[2]]);
        stream.read_exact(&mut vec![0; length.into()])?;
    }

    stream.write_all(&GOAWAY)?;
    io::copy(&mut stream, &mut io::sink())
}
