//! Counts what the tests spend, so that the gate can compare it with the caps in `.ci/caps`.

use std::cell::RefCell;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::{env, thread};

/// A kind of server that is too expensive to use in any number of the gate's tests.
#[derive(Clone, Copy, PartialEq)]
pub enum CappedServer {
    Postgres,
    /// MySQL, etcd, ZooKeeper, Kubernetes, Sentinel or Cluster.
    Heavy,
}

/// Records that the calling test uses a server. Each test is counted once for each kind of server.
pub fn count_server(server: CappedServer) {
    thread_local!(static COUNTED: RefCell<Vec<CappedServer>> = const { RefCell::new(Vec::new()) });

    if COUNTED.with_borrow(|counted| counted.contains(&server)) {
        return;
    }
    COUNTED.with_borrow_mut(|counted| counted.push(server));

    match server {
        CappedServer::Postgres => count("postgres-tests", 1),
        CappedServer::Heavy => count("heavy-server-tests", 1),
    }
}

/// Charges `amount` to the test that the current thread is named after. Outside the gate, this does
/// nothing.
pub fn count(cap: &str, amount: u64) {
    let Some(folder) = env::var_os("GATE_COUNTS") else {
        return;
    };

    // Append the line in a single write, because other tests append to the same file.
    let line = format!("{amount} {}\n", thread::current().name().unwrap_or("?"));
    let path = Path::new(&folder).join(cap);
    let file = File::options().create(true).append(true).open(path);
    file.unwrap().write_all(line.as_bytes()).unwrap();
}
