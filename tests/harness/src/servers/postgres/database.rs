//! Gives each test its own database on a shared server, which has a pgbouncer in front of it.

use tokio::sync::OnceCell;
use uuid::Uuid;

use super::pooler::Pooler;
use super::sql::Session;
use super::{Postgres, Rows};
use crate::caps::{CappedServer, count_server};
use crate::injection::proxy::Proxy;
use crate::waiting::admission::admit;

/// A database that belongs to one test.
pub struct Database {
    shared: &'static Shared,
    name: String,
    session: Session,
}

/// The shared server and its pgbouncer, which run until the test process ends.
struct Shared {
    server: Postgres,
    pooler: Pooler,
}

impl Database {
    pub async fn create() -> Database {
        static SHARED: OnceCell<Shared> = OnceCell::const_new();
        admit();
        count_server(CappedServer::Postgres);

        let shared = SHARED.get_or_init(Shared::start).await;
        let name = format!("test_{}", Uuid::new_v4().simple());
        shared.server.run(&format!("CREATE DATABASE {name}")).await;
        let session = Session::start(shared.server.socket(&name)).await;
        Database {
            shared,
            name,
            session,
        }
    }

    /// Starts a proxy whose URL points to this database.
    pub async fn proxy(&self) -> Proxy {
        let mut proxy = Proxy::before_postgres(&self.shared.server).await;
        proxy.url = format!("postgres://postgres@{}/{}", proxy.address(), self.name);
        proxy
    }

    pub fn url(&self) -> String {
        format!(
            "postgres://postgres@{}/{}",
            self.shared.server.address(),
            self.name
        )
    }

    /// Returns the URL for connecting to the database through a pgbouncer in transaction mode.
    pub fn pooled_url(&self) -> String {
        format!(
            "postgres://postgres@{}/{}",
            self.shared.pooler.address(),
            self.name
        )
    }

    /// Opens another connection to this database.
    pub async fn session(&self) -> Session {
        Session::start(self.shared.server.socket(&self.name)).await
    }

    /// Runs a statement, and returns its rows.
    pub async fn query(&self, sql: &str) -> Rows {
        self.session.query(sql).await
    }

    /// Runs SQL statements in this database.
    pub async fn run(&self, sql: &str) {
        self.query(sql).await;
    }
}

impl Shared {
    async fn start() -> Shared {
        let server = Postgres::start().await;
        let pooler = Pooler::start(&server).await;
        Shared { server, pooler }
    }
}
