//! Tests for `keys=bare`, where locks are shared with other programs and live next to the
//! application's own data.

use distlock::store::{
    Acquired, Answer, Boxed, Lock, Released, Renewed, Store, StoreError, Unsupported,
};
use distlock::{Config, KeyLayout, Schedule, Severity};

use super::*;

/// Keys that cover the different ways in which Redis computes a hash slot. Some keys contain a hash
/// tag, and some are hashed as a whole. Others contain braces that make it impossible to wrap the
/// key in a hash tag.
const KEYS: [&str; 7] = [
    "order:42",
    "order:{42}",
    "{a}{b}",
    "a{b",
    "a}b",
    "a{}b{c}",
    "50% *[x]",
];

/// The running servers of a topology.
enum Topology {
    Single(Box<Server>),
    Sentinel(Guarded),
    Cluster(Cluster),
    Redlock(Vec<Server>),
}

impl Topology {
    async fn start(name: &str) -> Topology {
        match name {
            "single" => Topology::Single(Box::new(Server::start().await)),
            "sentinel" => Topology::Sentinel(Guarded::start(0).await),
            "cluster" => Topology::Cluster(Cluster::start(3, 0).await),
            _ => Topology::Redlock(join_all((0..3).map(|_| Server::start())).await),
        }
    }

    fn servers(&self) -> &[Server] {
        match self {
            Topology::Single(server) => std::slice::from_ref(server),
            Topology::Sentinel(guarded) => &guarded.servers,
            Topology::Cluster(cluster) => &cluster.nodes,
            Topology::Redlock(servers) => servers,
        }
    }

    async fn connect(&self, prefix: &str) -> LockManager {
        let hosts: Vec<_> = self.servers().iter().map(Server::address).collect();
        let query = format!("?keys=bare&prefix={prefix}");
        connect(&match self {
            Topology::Single(server) => format!("{}{query}", server.url()),
            Topology::Sentinel(guarded) => guarded.url().replace('#', &format!("{query}#")),
            Topology::Cluster(cluster) => format!("{}{query}", cluster.url()),
            Topology::Redlock(_) => format!("redlock://{}{query}", hosts.join(",")),
        })
        .await
    }

    /// Sends a command to every server, and returns the replies other than `MOVED` redirects.
    async fn send(&self, words: &[&str]) -> Vec<redis::Value> {
        let command = cmd(words[0]).arg(&words[1..]).clone();
        let replies = join_all(self.servers().iter().map(|server| server.query(&command))).await;
        let is_own = |reply: &redis::RedisResult<_>| {
            !reply.as_ref().is_err_and(|it| it.code() == Some("MOVED"))
        };
        replies
            .into_iter()
            .filter(is_own)
            .map(Result::unwrap)
            .collect()
    }

    /// Acquires a lock the way hand-written code would. Returns whether a majority of the servers
    /// granted it.
    async fn set_nx(&self, name: &str) -> bool {
        let replies = self.send(&["SET", name, "theirs", "NX", "EX", "600"]).await;
        2 * replies
            .iter()
            .filter(|it| **it == redis::Value::Okay)
            .count()
            > replies.len()
    }

    /// Releases a lock that `set_nx` acquired, even if only a minority of the servers granted it.
    async fn free(&self, name: &str) {
        let script =
            "if redis.call('GET', KEYS[1]) == 'theirs' then redis.call('DEL', KEYS[1]) end";
        self.send(&["EVAL", script, "1", name]).await;
    }
}

#[rstest]
#[tokio::test]
async fn set_nx_and_distlock_exclude_each_other(
    #[values("single", "sentinel", "cluster", "redlock")] name: &str,
) {
    let topology = Topology::start(name).await;
    for prefix in ["", "app:"] {
        let locks = topology.connect(prefix).await;
        for key in KEYS {
            let name = format!("{prefix}{key}");
            eventually("the hand-written lock", || topology.set_nx(&name)).await;
            for request in [
                locks.lock(key),
                locks.lock(key).fencing_token(true),
                locks.lock(key).retry(1).backoff(fast_backoff()),
                locks.lock_all([key, "other"]),
            ] {
                assert_eq!(
                    expect_busy(request.retry(3)).await,
                    "another program",
                    "{name}"
                );
            }
            let waiting = locks
                .lock_all([key, "other"])
                .wait(LONG)
                .fencing_token(true);
            let (guard, ()) = tokio::join!(hold(waiting), topology.free(&name));
            assert!(!topology.set_nx(&name).await, "{name}");
            topology.free(&name).await;
            release(guard).await;
        }
    }
}

#[rstest]
#[tokio::test]
async fn at_most_once_calls_work_on_keys_that_other_programs_lock_with_set_nx(
    #[values("single", "sentinel", "cluster")] name: &str,
) {
    let topology = Topology::start(name).await;
    let locks = topology.connect("").await;
    let once = |key: &str, outcome: Result<u32, LockError>| {
        let request = locks
            .lock(key)
            .idempotent(FOREVER)
            .name("work")
            .at_most_once();
        request.run(async { outcome })
    };
    for key in KEYS {
        assert!(topology.set_nx(key).await);
        assert!(once(key, Ok(0)).await.unwrap_err().is_busy());
        let (paid, ()) = tokio::join!(pay(locks.lock(key).wait(LONG), 1), topology.free(key));
        assert_eq!((paid.unwrap(), once(key, Ok(2)).await.unwrap()), (1, 1));
        assert!(locks.forget(key).await.unwrap());

        once(key, Err(LockError::ShuttingDown)).await.unwrap_err();
        let retried = once(key, Ok(3)).await;
        assert!(
            matches!(retried, Err(LockError::InDoubt { .. })),
            "{retried:?}"
        );
    }
    let in_doubt = async |prefix| {
        let doubts = locks.doubts(prefix).await.unwrap().into_iter();
        doubts
            .map(|doubt| doubt.key)
            .collect::<std::collections::BTreeSet<_>>()
    };
    assert_eq!(in_doubt("").await, KEYS.map(str::to_owned).into());
    assert_eq!(in_doubt("a}").await, ["a}b".to_owned()].into());
    assert_eq!(in_doubt("b").await.len(), 0);
}

#[rstest]
#[tokio::test]
async fn application_data_is_always_left_untouched(
    #[values("single", "cluster", "redlock")] name: &str,
) {
    const UUID: &str = "0f8fad5b-d9cb-469f-a165-70867728950e";
    let (path, share) = (format!("{UUID}/s3cr3t/"), format!("r:{UUID}/s3cr3t"));
    let data: [&[&str]; 7] = [
        &["SET", "text", "s3cr3t"],
        &["SET", "cached", "s3cr3t", "EX", "600"],
        &["SET", "path", &path, "EX", "600"],
        &["HSET", "hash", "s3cr3t", "1"],
        // With `keys=tagged`, these two entries would be mistaken for an expired reader and for a
        // permit counter without any holders.
        &["ZADD", "scores:{1}", "1", &share],
        &["ZADD", "scores:{2}", "1e16", "#5"],
        // With an empty prefix, this is where the tagged layout stores the result for `k`.
        &["SET", "{k}:result", "s3cr3t"],
    ];
    let topology = Topology::start(name).await;
    let locks = topology.connect("").await;
    for words in data {
        let key = words[1];
        topology.send(words).await;
        let before = topology.send(&["DUMP", key]).await;
        let mut told = Vec::new();
        for request in [
            locks.lock(key),
            locks.lock(key).fencing_token(true),
            locks.lock(key).wait(Duration::from_millis(100)),
            locks.lock_all([key, &format!("{key}2")]).retry(1),
        ] {
            told.push(request.acquire().await.unwrap_err().to_string());
        }
        told.push(pay(locks.lock(key), 1).await.unwrap_err().to_string());
        told.push(locks.revoke(key).await.unwrap_err().to_string());
        told.push(format!("{:?}", locks.status(key).await));
        assert!(!told.concat().contains("s3cr3t"), "{told:#?}");
        assert_eq!(topology.send(&["DUMP", key]).await, before, "{key}");
    }
    let guard = hold(locks.lock("k").fencing_token(true)).await;
    let listed = locks.list("").into_vec().await.unwrap();
    assert!(
        matches!(&listed[..], [lock] if lock.key == "k"),
        "{listed:?}"
    );
    assert_eq!(locks.revoke("k").await.unwrap().len(), 1);
    assert!(locks.status("k").await.unwrap().holders[0].is_revoked);
    drop(guard);
}

/// Redisson, a Java client, stores its locks as hashes with an expiry.
#[rstest]
#[tokio::test]
async fn another_programs_lock_stored_as_a_hash_is_reported_as_busy(
    #[values("single", "cluster", "redlock")] name: &str,
) {
    let topology = Topology::start(name).await;
    let locks = topology.connect("").await;
    topology.send(&["HSET", "{k}", "s3cr3t", "1"]).await;
    topology.send(&["EXPIRE", "{k}", "600"]).await;
    let before = topology.send(&["DUMP", "{k}"]).await;

    let mut refusals = Vec::new();
    // Redlock doesn't save results.
    if name != "redlock" {
        refusals.push(pay(locks.lock("{k}"), 1).await.unwrap_err());
    }
    for request in [
        locks.lock("{k}"),
        locks.lock("{k}").fencing_token(true),
        locks.lock_all(["{k}", "{k}2"]).retry(1),
    ] {
        refusals.push(request.acquire().await.unwrap_err());
    }
    refusals.push(soon("a reply within the wait", refusal_after_a_wait(&locks)).await);
    for refusal in refusals {
        let is_told = refusal.to_string().contains("another program");
        assert!(refusal.is_busy() && is_told, "{refusal}");
    }
    let holders = locks.status("{k}").await.unwrap().holders;
    assert_eq!(holders[0].owner, "another program");
    locks.revoke("{k}").await.unwrap_err();
    assert_eq!(topology.send(&["DUMP", "{k}"]).await, before);

    let leader = tokio::spawn(locks.lock("{k}").lead(async |_| 7));
    topology.send(&["PEXPIRE", "{k}", "300"]).await;
    assert_eq!(soon("the leader", leader).await.unwrap().unwrap(), Some(7));
}

/// Waits briefly for the lock on `{k}`, and returns the error. Retries after a timeout, because on
/// a slow machine the wait may end before the first reply arrives.
async fn refusal_after_a_wait(locks: &LockManager) -> LockError {
    loop {
        let request = locks.lock("{k}").wait(Duration::from_millis(100));
        let error = request.acquire().await.unwrap_err();
        if error.is_busy() || !error.is_transient() {
            return error;
        }
    }
}

#[tokio::test]
async fn a_warning_is_logged_the_first_time_a_key_is_escaped() {
    #[distlock::distributed_lock(key = "queue:<name>:lock", lease = lease)]
    async fn by_a_bare_template(name: &str) -> Result<String, LockError> {
        Ok(lease.key().to_owned())
    }
    #[distlock::distributed_lock(key = "queue:<name>:lock")]
    async fn by_a_tagged_template(name: &str) -> Result<(), LockError> {
        Ok(())
    }
    #[distlock::distributed_lock(key = format!("queue:{name}:lock"))]
    async fn by_a_bare_expression(name: &str) -> Result<(), LockError> {
        Ok(())
    }

    events::capture_logs();
    let warnings = |function| events::logs_containing(Level::WARN, function);
    let server = Server::start().await;
    let bare = connect(&format!("{}?keys=bare", server.url())).await;
    let tagged = connect(&server.url()).await;

    bare.scope(by_a_bare_template("mail")).await.unwrap();
    bare.scope(by_a_bare_expression("50%:high")).await.unwrap();
    tagged.scope(by_a_tagged_template("a:b")).await.unwrap();
    assert_eq!(warnings("::by_a_"), [""; 0]);

    for _ in 0..2 {
        let key = bare.scope(by_a_bare_template("mail:high")).await.unwrap();
        assert_eq!(key, "queue:mail%3Ahigh:lock");
    }
    let [warning] = &warnings("::by_a_")[..] else {
        panic!("there should be one warning");
    };
    assert!(warning.contains("key = format!"), "{warning}");
}

#[tokio::test]
async fn a_wrapped_store_also_warns_about_an_escaped_key() {
    #[distlock::distributed_lock(key = "queue:<name>:lock")]
    async fn behind_a_wrapper(name: &str) -> Result<(), LockError> {
        Ok(())
    }

    /// A wrapper that forwards only the methods that a plain lock needs.
    #[derive(Debug)]
    struct Wrapper {
        inner: Arc<dyn Store>,
    }
    impl Store for Wrapper {
        harness::forward_store!(inner: capabilities, connect, check, acquire, renew, release);
    }

    events::capture_logs();
    let server = Server::start().await;
    let inner = connect(&format!("{}?keys=bare", server.url()))
        .await
        .store();
    let builder = LockManager::builder().store(Wrapper { inner });
    let locks = builder.command_timeout(LONG).build().await.unwrap();

    locks.scope(behind_a_wrapper("mail:high")).await.unwrap();
    let warnings = events::logs_containing(Level::WARN, "::behind_a_wrapper");
    assert_eq!(warnings.len(), 1, "{warnings:?}");
}

/// This test pins the names of the Redis keys that store results and fencing counters.
#[tokio::test]
async fn results_and_fencing_counters_are_stored_in_their_own_namespace() {
    let server = Server::start().await;
    let locks = connect(&format!("{}?keys=bare", server.url())).await;
    for key in ["order:42", "order:{42}", "a}b"] {
        pay(locks.lock(key).fencing_token(key == "order:42"), 1)
            .await
            .unwrap();
    }
    let _guard = hold(locks.lock("order:7")).await;
    let mut keys = server.keys().await;
    keys.sort();
    let mut expected = [
        "lock:distlock:{42}order:{42}:result",
        "lock:distlock:{1977}a}b:result",
        "lock:distlock:{lock:order:42}order:42:fence",
        "lock:distlock:{lock:order:42}order:42:result",
        "lock:order:7",
    ];
    expected.sort_unstable();
    assert_eq!(keys, expected);
}

#[tokio::test]
async fn waiters_do_not_starve_other_programs() {
    let topology = Topology::start("single").await;
    let managers = join_all((0..2).map(|_| topology.connect(""))).await;
    let contend = async |locks: &LockManager| {
        loop {
            let guard = hold(locks.lock("k").wait(FOREVER)).await;
            sleep(Duration::from_millis(2)).await;
            release(guard).await;
        }
    };
    let turns = async {
        for _ in 0..5 {
            eventually("distlock's turn", || topology.servers()[0].exists("k")).await;
            eventually("the other program's turn", || topology.set_nx("k")).await;
            topology.free("k").await;
        }
    };
    tokio::select! {
        _ = join_all(managers.iter().cycle().take(8).map(contend)) => {}
        () = turns => {}
    }
}

#[tokio::test]
async fn a_running_job_blocks_set_nx_on_its_key_and_appears_in_the_job_list() {
    let topology = Topology::start("cluster").await;
    let locks = topology.connect("").await;
    let body = Body::default();
    let schedule = Schedule::every(Duration::from_secs(1));
    let work = body.clone();
    let run = move |_| work.clone().future(Ok::<_, LockError>(()));
    let job = tokio::spawn(locks.lock("report").schedule(schedule, run));
    body.until_running().await;
    assert!(!topology.set_nx("report").await);
    assert_eq!(locks.jobs("").await.unwrap()[0].key, "report");
    job.abort();
}

#[tokio::test]
async fn the_two_key_layouts_share_neither_locks_nor_results() {
    let server = Server::start().await;
    let tagged = connect(&server.url()).await;
    let config: Config = serde_json::from_str(r#"{"keys": "bare"}"#).unwrap();
    let by_builder = builder(server.url()).keys(KeyLayout::Bare);
    let by_builder = by_builder.build().await.unwrap();
    let by_config = builder(server.url()).config(config).build().await.unwrap();
    let _held = [
        hold(tagged.lock("k")).await,
        hold(by_builder.lock("k")).await,
    ];
    expect_busy(by_config.lock("k")).await;
    for (locks, receipt, expected) in [(&tagged, 1, 1), (&by_builder, 2, 2), (&by_config, 3, 2)] {
        assert_eq!(pay(locks.lock("paid"), receipt).await.unwrap(), expected);
    }
    for (locks, shown) in [(tagged, "`lock:{k}`"), (by_config, "`lock:k`")] {
        let findings = locks.diagnose().await;
        let of = |check| findings.iter().find(|it| it.check == check).unwrap();
        assert!(of("keys").found.contains(shown), "{findings:?}");
        assert_eq!(of("permissions").severity, Severity::Ok, "{findings:?}");
    }
}

#[tokio::test]
async fn unsupported_options_are_rejected_with_an_explanation() {
    let option_of = |error| match error {
        LockError::InvalidOption { option, reason, .. } if reason.contains("bare") => option,
        LockError::InvalidKey { reason, .. } if reason.contains("bare") => "key",
        other => panic!("{other}"),
    };
    let locks = builder("redis://127.0.0.1:1?keys=bare")
        .build_lazy()
        .unwrap();
    for (option, request) in [
        ("mode", Read.lock(&locks, "k")),
        ("permits", Permits(2).lock(&locks, "k")),
        ("key", locks.lock_all(["a", "distlock:{k}k:result"])),
    ] {
        assert_eq!(option_of(request.acquire().await.unwrap_err()), option);
    }
    for (option, builder) in [
        ("url", builder("redis://localhost?keys=plain")),
        ("keys", builder("file:///tmp/locks").keys(KeyLayout::Bare)),
    ] {
        assert_eq!(option_of(builder.build_lazy().unwrap_err()), option);
    }
    let contradiction = builder("redis://localhost?keys=bare").keys(KeyLayout::Tagged);
    let error = contradiction.build_lazy().unwrap_err();
    assert!(
        error.to_string().contains("layout in the URL differs"),
        "{error}"
    );
    // With tagged keys, an empty prefix is still rejected, because it suggests an unset environment
    // variable.
    builder("redis://localhost?keys=tagged&prefix=")
        .build_lazy()
        .unwrap_err();
}

#[tokio::test]
async fn a_user_without_access_to_the_helper_keys_is_rejected() {
    let server = Server::start().await;
    let allow = async |patterns: &[&str]| {
        let mut rules = cmd("ACL");
        rules
            .arg(&["SETUSER", "shop", "on", ">pw", "+@all"])
            .arg(patterns);
        server.query::<()>(&rules).await.unwrap();
        let url = format!("redis://shop:pw@{}?keys=bare&prefix=", server.address());
        builder(url).build().await
    };
    let error = allow(&["~order:*"]).await.unwrap_err();
    assert!(error.to_string().contains("`~distlock:*`"), "{error}");
    let locks = allow(&["~distlock:*"]).await.unwrap();
    assert_eq!(pay(locks.lock("order:42"), 1).await.unwrap(), 1);
    server.set("session:1", "not for this user").await;
    let _held = hold(locks.lock("order:7")).await;
    assert_eq!(locks.list("").into_vec().await.unwrap().len(), 1);
}

#[test]
fn a_misspelled_keys_parameter_is_rejected_with_a_hint() {
    let error = builder("redis://127.0.0.1?key=bare")
        .build_lazy()
        .unwrap_err();
    assert!(
        error.to_string().contains("expected `keys=bare`"),
        "{error}"
    );
}

#[tokio::test]
async fn an_empty_prefix_in_a_config_file_is_ignored_unless_the_key_layout_is_bare() {
    let server = Server::start().await;
    for (keys, name) in [("bare", "k"), ("tagged", "lock:{k}")] {
        let config = serde_json::json!({ "keys": keys, "prefix": "" });
        let locks = builder(server.url()).config(serde_json::from_value(config).unwrap());
        let guard = hold(locks.build().await.unwrap().lock("k")).await;
        assert_eq!(server.keys().await, [name]);
        release(guard).await;
    }
}
