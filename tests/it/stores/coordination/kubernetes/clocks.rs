//! Tests a client whose clock differs from the API server's.

use std::io::Read;
use std::net::{TcpListener, TcpStream};

use distlock::store::Lock;

use super::*;

/// The fake server reports a date in the year 2100. To the client, that looks the same as if its
/// own clock were behind.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_client_clock_that_is_behind_does_not_expire_a_result_early() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, mut expiries) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let sender = sender.clone();
            std::thread::spawn(move || serve(&stream, &sender));
        }
    });
    let locks = connect(format!("kubernetes://shop?server=http://{address}")).await;

    let (store, mut lock) = (locks.store(), Lock::new("order", "token", SHORT_TTL));
    lock.timeout = LONG;
    let day = Duration::from_hours(24);
    store
        .replace_result(lock, None, "receipt", day)
        .await
        .unwrap();

    let date = expiries.try_recv().unwrap();
    assert!(date.starts_with("2100-01-02T"), "{date}");
}

/// Replies with `200 OK` to every request on a connection. Whenever a request saves a result, sends
/// the result's expiry time to `expiries`.
fn serve(mut stream: &TcpStream, expiries: &mpsc::UnboundedSender<String>) -> Option<()> {
    const LEASE: &str = r#"{"metadata":{"resourceVersion":"1"}}"#;
    let mut reader = BufReader::new(stream);
    loop {
        let lines = reader.by_ref().lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        head.first()?;
        let length = |line: &String| line.strip_prefix("content-length: ")?.parse().ok();
        let mut body = vec![0; head.iter().find_map(length).unwrap_or(0)];
        reader.read_exact(&mut body).ok()?;
        let lease: Value = serde_json::from_slice(&body).unwrap_or_default();
        if let Some(expires) = lease["metadata"]["annotations"]["distlock/expires"].as_str() {
            expiries.send(expires.to_owned()).ok()?;
        }
        let reply = format!(
            "HTTP/1.1 200 OK\r\ndate: Fri, 01 Jan 2100 00:00:00 GMT\r\ncontent-length: {}\r\n\r\n{LEASE}",
            LEASE.len()
        );
        stream.write_all(reply.as_bytes()).ok()?;
    }
}
