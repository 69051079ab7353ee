//! A row has a key, its expiry time and its value. A sorted set has one row for each member, with
//! the member's score at the end.

use std::path::Path;

use harness::server::Server;
use redis::{Cmd, FromRedisValue, cmd};

use super::{Dump, Place, Row, add};

pub(in crate::releases) struct Redis(Server);

impl Place for Redis {
    const DUMP: &str = "redis.tsv";

    async fn start() -> Redis {
        Redis(Server::start().await)
    }

    fn url(&self) -> String {
        self.0.url()
    }

    async fn dump(&self, _: &Path) -> Vec<Row> {
        let mut rows = Vec::new();
        for key in self.0.keys().await {
            let expires = self.0.expiry(&key).await.to_string();
            if self.query::<String>(cmd("TYPE").arg(&key)).await == "zset" {
                let range = cmd("ZRANGE").arg((&key, 0, -1, "WITHSCORES")).clone();
                for (member, score) in self.query::<Vec<(String, String)>>(&range).await {
                    rows.push(vec![key.clone(), expires.clone(), member, score]);
                }
            } else if let Some(value) = self.0.get(&key).await {
                rows.push(vec![key, expires, value]);
            }
        }
        rows.sort();
        rows
    }

    async fn load(&self, dump: &Dump) {
        let age = dump.age();
        for row in dump.rows() {
            let write = match row[..] {
                [key, _, value] => cmd("SET").arg((key, value)).clone(),
                [key, _, counter, count] if counter.starts_with('#') => {
                    cmd("ZADD").arg((key, count, counter)).clone()
                }
                [key, _, holder, until] => cmd("ZADD").arg((key, add(until, age), holder)).clone(),
                _ => panic!("malformed row: {row:?}"),
            };
            self.query::<()>(&write).await;
            self.query::<()>(cmd("PEXPIREAT").arg((row[0], add(row[1], age))))
                .await;
        }
    }
}

impl Redis {
    async fn query<T: FromRedisValue + Send + 'static>(&self, command: &Cmd) -> T {
        self.0.query(command).await.unwrap()
    }
}
