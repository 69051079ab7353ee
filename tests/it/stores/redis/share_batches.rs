//! Tests that the batch scripts for shares do exactly what the full scripts do for one member after
//! another. Both run on the same random data, on a server whose clock stands still, so even the
//! expiry times must be equal.

mod case;

use std::fs;

use harness::faketime::FakeClock;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, Cmd, Value, pipe};

use self::case::{Case, LOCKS, Request, keys_of};
use super::*;

const SCRIPTS: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../distlock-runtime/src/builtin/redis/protocol/scripts"
);

/// Describes the content and the remaining time of each key.
const DESCRIBE: &str = "
    local lines = {}
    for i, key in ipairs(KEYS) do
      local content = redis.pcall('ZRANGE', key, 0, -1, 'WITHSCORES')
      if content.err then
        content = {redis.pcall('GET', key)}
      end
      lines[i] = key .. ' ' .. cjson.encode(content) .. ' for ' .. redis.call('PTTL', key)
    end
    return lines";

/// The replies to a batch's members, and the data that the batch leaves behind.
#[derive(Debug, PartialEq)]
struct Outcome {
    answers: Vec<Value>,
    data: Vec<String>,
}

/// A server with a stopped clock. The scripts under test run with the documented permissions.
struct Bench {
    server: Server,
    admin: MultiplexedConnection,
    user: MultiplexedConnection,
    _clock: FakeClock,
}

impl Bench {
    async fn start(options: Options) -> Bench {
        // Given a date instead of an offset, libfaketime stops the clock.
        let clock = FakeClock::new();
        let environment = clock.environment();
        let is_file = |(name, _): &&(&str, String)| *name == "FAKETIME_TIMESTAMP_FILE";
        let (_, file) = environment.iter().find(is_file).unwrap();
        fs::write(file, "2030-01-01 00:00:00\n").unwrap();

        let options = options.clock(&clock).user(&acl::documented_acl());
        let server = options.start().await;
        Bench {
            admin: open(&server.url()).await,
            user: open(&acl::url(&server)).await,
            server,
            _clock: clock,
        }
    }

    /// Loads the batch script and the full script with these names, and returns their hashes.
    async fn load(&mut self, batch: &str, full: &str) -> (String, String) {
        let full = source(full);
        let batch = source(batch).replace("-- include script", &full);

        let mut load = pipe();
        load.cmd("SCRIPT").arg("LOAD").arg(batch);
        load.cmd("SCRIPT").arg("LOAD").arg(full);
        load.query_async(&mut self.admin).await.unwrap()
    }

    /// Replaces the server's data with that of a case.
    async fn prepare(&mut self, case: &Case) {
        let mut commands = pipe();
        commands.cmd("FLUSHALL");
        for command in &case.setup {
            commands.add_command(command.clone());
        }
        commands.exec_async(&mut self.admin).await.unwrap();
    }

    async fn data(&mut self) -> Vec<String> {
        let keys: Vec<_> = (0..LOCKS).flat_map(keys_of).collect();
        let mut describe = cmd("EVAL");
        describe.arg(DESCRIBE).arg(keys.len()).arg(keys);
        describe.query_async(&mut self.admin).await.unwrap()
    }

    async fn run_batch(&mut self, case: &Case, batch: &Cmd) -> Outcome {
        self.prepare(case).await;
        Outcome {
            answers: batch.query_async(&mut self.user).await.unwrap(),
            data: self.data().await,
        }
    }

    async fn run_one_by_one(&mut self, case: &Case, scripts: &[Cmd]) -> Outcome {
        self.prepare(case).await;

        // A batch returns nil for a member whose script fails.
        let mut answers = Vec::new();
        for script in scripts {
            let answer = script.query_async(&mut self.user).await;
            answers.push(answer.unwrap_or(Value::Nil));
        }

        let data = self.data().await;
        Outcome { answers, data }
    }
}

async fn open(url: &str) -> MultiplexedConnection {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(LONG))
        .set_response_timeout(Some(LONG));
    let client = Client::open(url).unwrap();
    let connecting = client.get_multiplexed_async_connection_with_config(&config);
    connecting.await.unwrap()
}

/// Reads a script, and includes its parts.
fn source(name: &str) -> String {
    let text = fs::read_to_string(format!("{SCRIPTS}/{name}.lua")).unwrap();
    let expand = |line: &str| match line.trim().strip_prefix("-- include ") {
        Some(part) if part != "script" => source(&format!("parts/{part}")),
        _ => format!("{line}\n"),
    };
    text.lines().map(expand).collect()
}

/// Returns the names of a request's batch script and full script.
fn scripts_of(request: Request) -> (&'static str, &'static str) {
    match request {
        Request::Acquire => ("batches/share", "share"),
        Request::Release => ("batches/release_share", "release"),
    }
}

async fn compare(options: Options, request: Request, cases: u64) {
    let mut bench = Bench::start(options).await;
    let (batch, full) = scripts_of(request);
    let (batch, full) = bench.load(batch, full).await;
    let now = time(&bench.server).await;

    let mut answers = Vec::new();
    for seed in 0..cases {
        let case = Case::random(seed, request, now);
        let together = bench.run_batch(&case, &case.batch(&batch)).await;
        let one_by_one = bench.run_one_by_one(&case, &case.singles(&full)).await;

        if together != one_by_one {
            bench.prepare(&case).await;
            let before = bench.data().await;
            panic!(
                "seed {seed}, {request:?} of {}: {:#?}\nbefore: {before:#?}\n\
                 in a batch: {together:#?}\none by one: {one_by_one:#?}",
                case.kind, case.members
            );
        }
        answers.extend(together.answers);
    }

    // Scripts that always fail, or always refuse, would agree too.
    let count = |wanted: Value| answers.iter().filter(|it| **it == wanted).count();
    let (all, successes, errors) = (answers.len(), count(Value::Int(1)), count(Value::Nil));
    assert!(
        (all / 5..all * 4 / 5).contains(&successes) && errors < all / 10,
        "{successes} successes and {errors} errors in {all} answers"
    );
}

#[rstest]
#[tokio::test]
async fn a_batch_of_shares_agrees_with_the_full_scripts(
    #[values(Request::Acquire, Request::Release)] request: Request,
) {
    compare(Server::options(), request, 300).await;
}

#[cfg(feature = "new-servers")]
#[rstest]
#[case::redis_6(Server::options().redis_6())]
#[case::redis_8(Server::options().redis_8())]
#[case::valkey(Server::options().valkey())]
#[tokio::test]
async fn a_batch_of_shares_agrees_with_the_full_scripts_on_other_servers(
    #[case] options: Options,
    #[values(Request::Acquire, Request::Release)] request: Request,
) {
    compare(options, request, 200).await;
}

/// The members of two locks alternate, so those of one lock aren't neighbours.
#[rstest]
#[tokio::test]
async fn a_batch_reads_a_lock_once_for_all_of_its_members(
    #[values(Request::Acquire, Request::Release)] request: Request,
    #[values("r", "p100")] kind: &'static str,
) {
    let mut bench = Bench::start(Server::options()).await;
    let (batch, full) = scripts_of(request);
    let (batch, _) = bench.load(batch, full).await;
    let now = time(&bench.server).await;

    let mut reads = Vec::new();
    for members in [4, 16] {
        let case = Case::uncontended(request, kind, members, now);
        let reset = cmd("CONFIG").arg("RESETSTAT").clone();
        reset.exec_async(&mut bench.admin).await.unwrap();

        let outcome = bench.run_batch(&case, &case.batch(&batch)).await;
        assert_eq!(outcome.answers, vec![Value::Int(1); members]);

        let calls = bench.server.calls().await;
        let names = ["zrange", "zrangebyscore", "zscore", "zcard", "pttl", "time"];
        reads.push(names.map(|name| (name, calls.get(name).copied())));
    }
    assert_eq!(reads[0], reads[1]);
}

/// A member without a reply is resent, and would then be told that it had lost its share.
#[tokio::test]
async fn removed_shares_are_reported_even_if_a_later_command_fails() {
    let mut bench = Bench::start(Server::options()).await;
    let (batch, _) = bench.load("batches/release_share", "release").await;
    let case = Case::uncontended(Request::Release, "p100", 6, time(&bench.server).await);

    // The permits can still be removed, but their counter can't be updated.
    let deny = cmd("ACL").arg(&["SETUSER", "locks", "-zadd"]).clone();
    deny.exec_async(&mut bench.admin).await.unwrap();

    let outcome = bench.run_batch(&case, &case.batch(&batch)).await;
    assert_eq!(outcome.answers, vec![Value::Int(1); 6]);
}
