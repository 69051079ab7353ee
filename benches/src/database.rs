//! A PostgreSQL server that is stopped when this program exits.

use std::time::Duration;

use harness::postgres::Postgres;
use harness::runtime::runtime;

use crate::forwarder::{self, Effect};
use crate::{Failure, cpu};

/// A query that returns the process ID of the postmaster, which starts the other server processes.
const POSTMASTER: &str = "SELECT split_part(pg_read_file('postmaster.pid'), E'\\n', 1)";

pub(crate) struct Database {
    server: Postgres,
    /// The process ID of the postmaster.
    process: u32,
}

impl Database {
    pub(crate) fn start(flush_delay: Duration) -> Result<Database, Failure> {
        // Turn on `fsync`, so that each commit waits for the disk as it does in production. With
        // `commit_siblings = 0`, the server sleeps for `commit_delay` before every commit's flush.
        let options = Postgres::options()
            .setting("fsync", "on")
            .setting("commit_siblings", "0")
            .setting("commit_delay", &flush_delay.as_micros().to_string());
        let server = runtime().block_on(options.start());
        let process = number(&server, POSTMASTER)?;
        Ok(Database { server, process })
    }

    pub(crate) fn url(&self) -> String {
        self.server.url()
    }

    /// Starts a forwarder in front of the server, and returns the URL for connecting through it.
    pub(crate) fn url_with(&self, effect: Effect) -> String {
        let address = forwarder::before(self.server.address(), effect);
        self.server.url_at(&address)
    }

    /// Counts the locks that have not expired.
    pub(crate) fn locks(&self) -> Result<u32, Failure> {
        // Check which table exists, because the hand-written code and distlock use different
        // tables.
        let table = "SELECT count(*) FROM pg_class WHERE relname = 'distlock_locks'";
        let table = if number(&self.server, table)? == 1 {
            "distlock_locks"
        } else {
            "locks"
        };
        number(
            &self.server,
            &format!("SELECT count(*) FROM {table} WHERE expires > clock_timestamp()"),
        )
    }

    /// Returns the CPU time, in microseconds, that all of the server's processes have used so far.
    pub(crate) fn cpu(&self) -> Result<f64, Failure> {
        cpu::of_family(self.process)
    }
}

fn number(server: &Postgres, sql: &str) -> Result<u32, Failure> {
    let rows = runtime().block_on(server.query(sql));
    let value = rows
        .first()
        .and_then(|row| row.first()?.as_deref())
        .ok_or("there is no row")?;
    Ok(value.parse()?)
}
