//! Injects faults into the server itself. Each fault has taken effect by the time its method
//! returns.

use redis::cmd;

use crate::processes::tied;
use crate::runtime::runtime;
use crate::servers::redis::inspect::query_at;
use crate::servers::redis::server::Server;
use crate::waiting::eventually::{eventually, soon};

impl Server {
    /// Pauses the process until [`Self::thaw`]. The kernel still accepts connections.
    pub fn freeze(&self) {
        tied::stop(&self.process.lock().unwrap());
    }

    pub fn thaw(&self) {
        tied::cont(&self.process.lock().unwrap());
    }

    /// Runs an endless script, so that the server replies with BUSY until [`Self::end_busy`].
    pub async fn busy(&self) {
        self.config("lua-time-limit", "50").await;
        // Don't wait for the reply. The script only replies, with an error, when it is killed, and
        // the request may time out before then.
        let endless = cmd("EVAL").arg("while true do end").arg(0).clone();
        runtime().spawn(query_at::<()>(self.url(), endless));
        eventually("BUSY", || self.answers("BUSY")).await;
    }

    pub async fn end_busy(&self) {
        self.query::<()>(cmd("SCRIPT").arg("KILL")).await.unwrap();
        eventually("the end of BUSY", || self.answers_ping()).await;
    }

    /// Reloads the data slowly, so that the server replies with LOADING until
    /// [`Self::end_loading`], or for about ten seconds. Existing locks survive. Filler keys are
    /// added to prolong the load.
    pub async fn loading(&self) {
        // Add 20,000 filler keys at 0.5 ms each, so that loading takes about ten seconds. While
        // loading, the server replies to clients after every 1,024 bytes, or about 40 keys. Redis 6
        // only replies after every 2 MB, so we use large values there to keep it responsive.
        let mut populate = cmd("DEBUG");
        populate.arg("POPULATE").arg(20_000).arg("loading");
        if self.is_redis_6() {
            self.config("rdbcompression", "no").await;
            populate.arg(10_000);
        } else {
            self.config("loading-process-events-interval-bytes", "1024")
                .await;
        }
        self.query::<()>(&populate).await.unwrap();
        self.config("key-load-delay", "500").await;
        // Don't wait for the reply. It only arrives once the data is loaded, and the request may
        // time out before then.
        runtime().spawn(query_at::<()>(
            self.url(),
            cmd("DEBUG").arg("RELOAD").clone(),
        ));
        eventually("LOADING", || self.answers("LOADING")).await;
    }

    pub async fn end_loading(&self) {
        // Remove the per-key delay, so that loading finishes quickly. Redis 6 rejects `CONFIG SET`
        // while loading, so on that version we just have to wait.
        if !self.is_redis_6() {
            self.config("key-load-delay", "0").await;
        }
        eventually("the end of LOADING", || self.answers_ping()).await;
    }

    /// Makes a save fail, so that the server refuses writes until [`Self::end_misconf`].
    pub async fn misconf(&self) {
        self.config("save", "3600 1").await;
        // Put a directory at the snapshot's path, which makes the save fail even for root.
        std::fs::create_dir_all(self.folder.path().join("dump.rdb/in-the-way")).unwrap();
        self.save("err").await;
    }

    pub async fn end_misconf(&self) {
        std::fs::remove_dir_all(self.folder.path().join("dump.rdb")).unwrap();
        self.save("ok").await;
    }

    /// Makes the server a replica of a nonexistent primary. Its connections stay open, and writes
    /// fail with READONLY.
    pub async fn readonly(&self) {
        self.query::<()>(cmd("REPLICAOF").arg("127.0.0.1").arg(1))
            .await
            .unwrap();
    }

    pub async fn writable(&self) {
        self.query::<()>(cmd("REPLICAOF").arg("NO").arg("ONE"))
            .await
            .unwrap();
    }

    pub async fn flush_scripts(&self) {
        self.query::<()>(cmd("SCRIPT").arg("FLUSH")).await.unwrap();
    }

    /// Closes all connections of the given type, such as `normal` or `pubsub`.
    pub async fn kill_clients(&self, kind: &str) -> u64 {
        self.query(cmd("CLIENT").arg("KILL").arg("TYPE").arg(kind))
            .await
            .unwrap()
    }

    /// Runs `CONFIG SET`.
    pub async fn config(&self, name: &str, value: &str) {
        self.query::<()>(cmd("CONFIG").arg("SET").arg(name).arg(value))
            .await
            .unwrap();
    }

    /// Returns whether a harmless command fails with this error code.
    pub async fn answers(&self, code: &str) -> bool {
        let answer = self.query::<String>(cmd("GET").arg("no-such-key")).await;
        answer.is_err_and(|error| error.code() == Some(code))
    }

    async fn answers_ping(&self) -> bool {
        self.query::<String>(&cmd("PING")).await.is_ok()
    }

    /// Starts a background save, and waits for the expected outcome: `ok` or `err`.
    async fn save(&self, outcome: &str) {
        self.query::<()>(&cmd("BGSAVE")).await.unwrap();
        let line = format!("rdb_last_bgsave_status:{outcome}\r");
        let saved = || async {
            let info = self.info("persistence").await.unwrap();
            info.contains(&line) && info.contains("rdb_bgsave_in_progress:0")
        };
        soon("the save", eventually("the outcome of the save", saved)).await;
    }
}
