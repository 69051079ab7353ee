//! Runs the compatibility tests on Redis, after loading the data that the old version wrote.

use harness::server::Server;
use redis::cmd;

use super::{Fixture, time_shift};

const DUMP: &str = include_str!("../../fixtures/format-1/redis.tsv");

store_tests!(load());

async fn load() -> (Fixture, Server) {
    let server = Server::start().await;
    let shift = time_shift();
    let add = |number: &str, shift: i64| number.parse::<i64>().unwrap() + shift;
    for line in DUMP.lines() {
        let columns: Vec<&str> = line.split('\t').collect();
        let [key, expires, content @ ..] = &columns[..] else {
            panic!("malformed line: {line}")
        };
        let write = match content {
            ["string", micros] if key.ends_with(":fence") => {
                cmd("SET").arg(key).arg(add(micros, shift * 1000)).clone()
            }
            ["string", value] => cmd("SET").arg(key).arg(value).clone(),
            ["zset", count, counter] if counter.starts_with('#') => {
                cmd("ZADD").arg((key, count, counter)).clone()
            }
            ["zset", expires, holder] => {
                cmd("ZADD").arg((key, add(expires, shift), holder)).clone()
            }
            _ => panic!("malformed line: {line}"),
        };
        server.query::<()>(&write).await.unwrap();
        server
            .query::<()>(cmd("PEXPIREAT").arg(key).arg(add(expires, shift)))
            .await
            .unwrap();
    }
    let last_fence = server
        .get("lock:{fenced}:fence")
        .await
        .unwrap()
        .parse()
        .unwrap();
    (Fixture::connect(server.url(), last_fence).await, server)
}
