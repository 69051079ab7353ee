//! Measures the throughput of the HTTP layers, as `benches/README.md` describes. The server and the
//! client each have one thread. With the `finish` argument, it measures only `FinishLayer`.

mod servers;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use harness::server::Server;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;

use self::servers::RUNS;

const ROUNDS: usize = 101;
const ROUND: Duration = Duration::from_millis(60);
const CUSTOMERS: usize = 1_000;

/// The number of keys that have been used so far.
static KEYS: AtomicUsize = AtomicUsize::new(0);

#[derive(Clone, Copy, Debug)]
enum Load {
    NewKeys,
    Replays,
    NoHeader,
    EmptyRoute,
}

struct Connection(BufReader<TcpStream>);

impl Connection {
    async fn open(address: SocketAddr, count: usize) -> Vec<Connection> {
        let open = async |_| {
            let socket = TcpStream::connect(address).await.unwrap();
            socket.set_nodelay(true).unwrap();
            Connection(BufReader::new(socket))
        };
        join_all((0..count).map(open)).await
    }

    /// Sends a POST request, and returns the response's status line and headers.
    async fn post(&mut self, path: &str, cookie: &str, key: Option<usize>) -> String {
        let key = key.map_or_default(|key| format!("idempotency-key: {key:036}\r\n"));
        let request = format!(
            "POST {path} HTTP/1.1\r\nhost: shop\r\ncookie: {cookie}\r\n{key}content-length: 100\r\n\r\n{:100}",
            ""
        );
        self.0.write_all(request.as_bytes()).await.unwrap();
        let mut head = String::new();
        while self.0.read_line(&mut head).await.unwrap() > 2 {}
        let length = header(&head, "content-length").parse().unwrap();
        self.0.read_exact(&mut vec![0; length]).await.unwrap();
        head
    }
}

fn header<'a>(head: &'a str, name: &str) -> &'a str {
    head.lines()
        .find_map(|line| {
            line.strip_prefix(name)?
                .strip_prefix(": ")?
                .split(';')
                .next()
        })
        .unwrap()
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let runtime = Box::leak(Box::new(
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap(),
    ));
    let bare = runtime.spawn(servers::bare()).await.unwrap();
    let empty = runtime.spawn(servers::empty_layer()).await.unwrap();
    let finish = runtime.spawn(servers::finish_layer()).await.unwrap();

    let cookies = vec!["a=b".to_owned(); CUSTOMERS];
    for (name, baseline) in [("no layer", bare), ("an empty layer", empty)] {
        println!("`FinishLayer` against {name}:");
        for connections in [1, 64] {
            compare([finish, baseline], connections, Load::EmptyRoute, &cookies).await;
        }
    }

    if std::env::args().nth(1).as_deref() != Some("finish") {
        idempotency_layer(runtime, bare, empty).await;
    }
}

async fn idempotency_layer(runtime: &Runtime, bare: SocketAddr, empty: SocketAddr) {
    let redis = Server::options().redis_8().start().await;
    let ours = runtime.spawn(servers::distlock(redis.url())).await.unwrap();
    let peer = runtime
        .spawn(servers::axum_idempotent(redis.url()))
        .await
        .unwrap();
    let (mut login, mut cookies) = (Connection::open(peer, 1).await.remove(0), Vec::new());
    for _ in 0..CUSTOMERS {
        cookies.push(header(&login.post("/login", "a=b", None).await, "set-cookie").to_owned());
    }
    for (name, address) in [("distlock", ours), ("axum-idempotent", peer)] {
        println!(
            "{name}: {} runs for {CUSTOMERS} keys",
            runs_of_duplicates(address, &cookies).await
        );
    }
    let (peer, bare, empty) = (
        ("axum-idempotent", peer),
        ("no layer", bare),
        ("an empty layer", empty),
    );
    for (load, (name, baseline)) in [
        (Load::Replays, peer),
        (Load::NewKeys, peer),
        (Load::NoHeader, bare),
        (Load::NoHeader, empty),
    ] {
        println!("against {name}:");
        for connections in [1, 64] {
            compare([ours, baseline], connections, load, &cookies).await;
        }
    }
}

/// Sends eight concurrent requests with the same idempotency key for each customer, and returns how
/// many times the handler ran. The replay benchmark reuses these keys afterwards.
async fn runs_of_duplicates(address: SocketAddr, cookies: &[String]) -> usize {
    let (mut connections, before) = (
        Connection::open(address, 8).await,
        RUNS.load(Ordering::Relaxed),
    );
    for cookie in cookies {
        join_all(
            connections
                .iter_mut()
                .map(|connection| connection.post("/slow", cookie, Some(0))),
        )
        .await;
    }
    RUNS.load(Ordering::Relaxed) - before
}

/// Compares the throughput of two servers. They are measured alternately, and the order is swapped
/// in each round.
async fn compare(addresses: [SocketAddr; 2], count: usize, load: Load, cookies: &[String]) {
    let mut connections = [
        Connection::open(addresses[0], count).await,
        Connection::open(addresses[1], count).await,
    ];
    let mut rates = [Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        for side in [round % 2, 1 - round % 2] {
            rates[side].push(rate(&mut connections[side], load, cookies).await);
        }
    }
    let ratios = rates[0]
        .iter()
        .zip(&rates[1])
        .map(|(ours, theirs)| ours / theirs)
        .collect();
    let ([low, ratio, high], [[_, ours, _], [_, theirs, _]]) =
        (quartiles(ratios), rates.map(quartiles));
    println!(
        "{load:?}, {count} connections: {ours:.0} against {theirs:.0} a second; ratio {ratio:.3} ({low:.3} to {high:.3})"
    );
}

async fn rate(connections: &mut [Connection], load: Load, cookies: &[String]) -> f64 {
    let (begin, runs, first) = (
        Instant::now(),
        RUNS.load(Ordering::Relaxed),
        KEYS.load(Ordering::Relaxed),
    );
    let client = async |connection: &mut Connection| {
        while begin.elapsed() < ROUND {
            let number = KEYS.fetch_add(1, Ordering::Relaxed) + 1;
            let (path, key) = match load {
                Load::NewKeys => ("/pay", Some(number)),
                Load::Replays => ("/slow", Some(0)),
                Load::NoHeader => ("/pay", None),
                Load::EmptyRoute => ("/empty", None),
            };
            let head = connection
                .post(path, &cookies[number % CUSTOMERS], key)
                .await;
            assert!(head.starts_with("HTTP/1.1 201"), "{head}");
        }
    };
    join_all(connections.iter_mut().map(client)).await;
    let requests = KEYS.load(Ordering::Relaxed) - first;
    assert_eq!(
        RUNS.load(Ordering::Relaxed) - runs,
        if matches!(load, Load::Replays | Load::EmptyRoute) {
            0
        } else {
            requests
        }
    );
    requests as f64 / begin.elapsed().as_secs_f64()
}

fn quartiles(mut values: Vec<f64>) -> [f64; 3] {
    values.sort_by(f64::total_cmp);
    [1, 2, 3].map(|quarter| values[values.len() * quarter / 4])
}
