//! Checks the server's settings and our user's permissions after connecting.
//!
//! A dangerous setting is logged as a warning. A missing or forbidden command is an error, and so
//! is a URL with the wrong scheme for the server.

use std::time::Duration;

use redis::{RedisError, Value};
use tracing::{debug, warn};

use super::connection::Connection;
use crate::builtin::ServerCheck;
use crate::builtin::redis::protocol::capabilities::older_than;
use crate::builtin::redis::protocol::command::Command;
use crate::builtin::redis::protocol::error_reply::code_of;
use crate::builtin::redis::protocol::errors::{CLOSING_PROXY, is_forbidden_key, is_unsupported};
use crate::store::{Cause, Finding, Lock, StoreError};

/// The oldest version on which locks work.
const MIN_VERSION: (u32, u32) = (6, 0);

/// The oldest version that distlock is tested with.
const TESTED: (u32, u32) = (6, 2);

/// The number of sample keys to read when checking whether a server owns all slots.
const SAMPLE_KEYS: u32 = 16;

/// The advice for replicas that don't all confirm each lock.
pub(crate) const AWAIT_REPLICAS: &str = "set `replica_acks` to the number of replicas, although \
    no lock can then be acquired while a replica is down, including after a failover";

/// The checks that need `INFO`.
const BY_INFO: [ServerCheck; 4] = [
    ServerCheck::Version,
    ServerCheck::Role,
    ServerCheck::Eviction,
    ServerCheck::Persistence,
];

impl Connection {
    /// Logs a warning for each dangerous setting of the server.
    pub(crate) async fn check(&self) {
        let address = self.address();
        let config = &self.endpoint.setup.config;

        if !self.link.capabilities.has_scripts {
            let text = "this Valkey server can't run Lua scripts, so calls that have to wait for \
                a lock will fail; load Valkey's Lua module";
            self.warn(ServerCheck::Scripts, text);
        }

        if BY_INFO
            .iter()
            .all(|check| config.skipped_checks.contains(check))
        {
            return;
        }

        let info = match self
            .send(&Command::new("INFO"), config.connect_timeout())
            .await
        {
            Ok(Value::BulkString(text)) => String::from_utf8_lossy(&text).into_owned(),
            Ok(Value::VerbatimString { text, .. }) => text,
            // Don't warn about a connection error, because the next connection repeats the check.
            Err(error) if error.is_io_error() => {
                return debug!(target: "distlock", address, %error, "server check failed");
            }
            _ => {
                let text = "can't check the server's eviction and persistence settings because \
                    the INFO command failed; grant `+info` to the Redis user, or check the \
                    settings yourself and call `skip_check(ServerCheck::Eviction)`";
                return self.warn(ServerCheck::Eviction, text);
            }
        };

        let info = Info(&info);
        for (check, mut finding) in info.problems(config.replica_acks > 0) {
            // This advice is only for the log, because `doctor` ignores `skip_check`.
            if check == ServerCheck::Persistence && config.replica_acks > 0 {
                finding += ". To accept the risk, call `skip_check(ServerCheck::Persistence)`";
            }
            self.warn(check, &finding);
        }
    }

    /// Fails if the URL is for a single server but that server is a cluster node, where only some
    /// keys would work. A proxy may also claim to be a cluster, so the check reads sample keys and
    /// looks for a `MOVED` reply.
    pub(crate) async fn check_topology(&self) -> Result<(), StoreError> {
        if self.endpoint.setup.in_cluster || self.link.capabilities.is_standalone {
            return Ok(());
        }

        let get = |number: u32| {
            let key = format!("ping:{number}");
            let name = self
                .identity()
                .name_of(&Lock::new(&key, "", Duration::ZERO));
            Command::new("GET").name(&name, ":ping")
        };
        let commands: Vec<_> = (0..SAMPLE_KEYS).map(get).collect();

        let mut errors = self.probe(&commands).await?.into_iter().flatten();
        match errors.find(|error| code_of(error) == Some("MOVED")) {
            Some(moved) => Err(self.explain(moved)),
            None => Ok(()),
        }
    }

    /// Fails if our user can set a lock but can't renew or release it, because a permission is
    /// missing or a command is disabled. The probing commands don't change anything.
    pub(crate) async fn check_rights(&self, key: &str) -> Result<(), StoreError> {
        let name = self.identity().name_of(&Lock::new(key, "", Duration::ZERO));
        let on_key = |command| Command::new(command).name(&name, ":ping");
        let mut commands = vec![on_key("SET").arg("").arg("XX")];
        if self.link.capabilities.has_scripts {
            commands.extend([
                on_key("GET"),
                on_key("DEL"),
                on_key("PEXPIRE").number(1),
                // A proxy needs a key to choose the shard of a script.
                Command::new("EVAL").arg("").number(1).name(&name, ":ping"),
                // This is the SHA-1 of the empty script.
                Command::new("EVALSHA")
                    .arg("da39a3ee5e6b4b0d3255bfef95601890afd80709")
                    .number(1)
                    .name(&name, ":ping"),
            ]);
        } else {
            commands.push(on_key("DELIFEQ").arg(""));
        }

        let errors = self.probe(&commands).await?;

        // With `keys=bare`, the ACL may have been written for another program. It might then allow
        // the lock keys, but not the helper keys that some releases need. Require only read access
        // here, so that a read-only user can still inspect locks.
        let of_read = errors.get(1).and_then(Option::as_ref);
        if self.identity().is_bare() && of_read.is_some_and(is_forbidden_key) {
            return Err(StoreError::permanent(format!(
                "with `keys=bare`, the Redis user also needs access to distlock's internal keys; \
                 add `~{}distlock:*` to the user's ACL",
                self.identity().prefix
            ))
            .because(Cause::IncompleteRights));
        }

        // Ignore errors about the probe's key, because the user may be limited to other keys. Redis
        // checks the command before the key, so such an error means that the command is allowed.
        let is_refused = |error: &RedisError| is_unsupported(error) && !is_forbidden_key(error);
        let mut refusals = errors.into_iter().map(|error| error.filter(is_refused));
        match (refusals.next().flatten(), refusals.flatten().next()) {
            // Accept a user who isn't allowed to run `SET`. Such a user is read-only, and can still
            // inspect locks.
            (Some(error), _) if code_of(&error) == Some("NOPERM") => Ok(()),
            (Some(_), _) => Err(StoreError::permanent(format!(
                "{} doesn't support the SET command; if it is a sentinel, use \
                 `redis-sentinel://host#service`",
                self.address()
            ))),
            (None, Some(error)) => Err(StoreError::permanent(format!(
                "the server rejected a command that is needed to renew or release locks: {}",
                self.explain(error)
            ))
            .because(Cause::IncompleteRights)),
            (None, None) => Ok(()),
        }
    }

    /// Sends commands as a pipeline, and returns each command's error, if any. Fails if the server
    /// doesn't reply, because the check is then inconclusive.
    async fn probe(&self, commands: &[Command]) -> Result<Vec<Option<RedisError>>, StoreError> {
        let time = self.endpoint.setup.config.connect_timeout();
        match self.send_all(commands, time).await {
            Ok(replies) => Ok(replies.into_iter().map(Result::err).collect()),
            Err(error) if error.is_connection_dropped() => Err(StoreError::transient(format!(
                "{} closed the connection after the login, {CLOSING_PROXY}",
                self.address()
            ))),
            Err(error) => Err(self.explain(error).nothing_done()),
        }
    }

    /// Logs `finding` as a warning, at most once per store. Does nothing if the store is configured
    /// to skip `check`.
    fn warn(&self, check: ServerCheck, finding: &str) {
        let setup = &self.endpoint.setup;
        if !setup.config.skipped_checks.contains(&check)
            && setup.logged.lock().insert(finding.to_owned())
        {
            warn!(target: "distlock", address = self.address(), ?check, "{finding}");
        }
    }
}

/// The reply to `INFO`.
pub(crate) struct Info<'a>(pub(crate) &'a str);

impl Info<'_> {
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        self.0
            .lines()
            .find_map(|line| line.trim_end().strip_prefix(name)?.strip_prefix(':'))
    }

    /// Returns `true` while the server loads its data. Redis then reports its append-only file as
    /// off, whatever its configuration says.
    pub(crate) fn is_loading(&self) -> bool {
        self.field("loading") == Some("1") || self.field("async_loading") == Some("1")
    }

    pub(crate) fn is_too_old(&self) -> bool {
        self.field("redis_version")
            .is_some_and(|version| older_than(version, MIN_VERSION))
    }

    pub(crate) fn replicas(&self) -> u32 {
        self.field("connected_slaves")
            .and_then(|count| count.parse().ok())
            .unwrap_or_default()
    }

    /// Returns the finding about the server's replicas if `replica_acks` isn't set.
    pub(crate) fn without_acks(&self) -> Finding {
        match self.replicas() {
            0 => Finding::of_no_replicas(),
            count => Finding::of_asynchronous_replicas(&count, AWAIT_REPLICAS),
        }
    }

    /// Returns a message for each dangerous setting. In each message, the text after the last
    /// semicolon says how to fix the setting. `has_acks` is whether `replica_acks` is set.
    pub(crate) fn problems(&self, has_acks: bool) -> Vec<(ServerCheck, String)> {
        let mut findings = Vec::new();
        if let Some(version) = self
            .field("redis_version")
            .filter(|version| older_than(version, TESTED))
        {
            let text = if self.is_too_old() {
                format!(
                    "Redis {version} is older than 6.0, the minimum version that distlock \
                    supports; upgrade to 7.0 or later"
                )
            } else {
                format!(
                    "Redis {version} is older than 6.2, the oldest version that distlock is \
                    tested with"
                )
            };
            findings.push((ServerCheck::Version, text));
        }

        if let Some(policy) = self
            .field("maxmemory_policy")
            .filter(|policy| *policy != "noeviction")
        {
            let text = format!(
                "Redis is configured with `maxmemory-policy {policy}`, so when memory runs low it \
                 can evict held locks, saved results and records of started attempts, and work \
                 can run twice; if this server is a cache, or your provider doesn't allow another \
                 policy, give distlock a separate server (saved results stay behind). Otherwise, \
                 run `CONFIG SET maxmemory-policy noeviction` and `CONFIG REWRITE` on every \
                 server, including replicas, which makes every client's writes fail while the \
                 memory is full"
            );
            findings.push((ServerCheck::Eviction, text));
        }

        if self.field("role") == Some("slave") {
            let text = "this Redis server is a replica and can't grant locks until it is \
                promoted; connect to its primary";
            findings.push((ServerCheck::Role, text.to_owned()));
        }

        if self.field("aof_enabled") == Some("0") && !self.is_loading() {
            let text = "Redis is configured with `appendonly no`, so a restart can lose saved \
                results and let two callers hold the same lock; on every server, including \
                replicas, run `CONFIG SET appendonly yes`, wait until `INFO` shows no AOF rewrite \
                in progress or scheduled, and then run `CONFIG REWRITE`. If you only edit the \
                configuration file, Redis loses all its data when it restarts";
            let fallback = if has_acks {
                ""
            } else {
                ". If your provider doesn't have the setting, reduce the risk with replicas and \
                 `replica_acks`"
            };
            findings.push((ServerCheck::Persistence, format!("{text}{fallback}")));
        }

        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_healthy_server_has_no_problems() {
        let sound = "# Server\r\nredis_version:7.0.15\r\nrole:master\r\nmaxmemory_policy:noeviction\r\naof_enabled:1\r\n";
        assert!(Info(sound).problems(false).is_empty());
        assert!(Info("").problems(false).is_empty());
    }

    #[test]
    fn only_the_persistence_check_is_skipped_while_loading() {
        let checks = |state: &str| -> Vec<_> {
            let info = format!("maxmemory_policy:allkeys-lru\r\n{state}\r\naof_enabled:0\r\n");
            Info(&info)
                .problems(false)
                .into_iter()
                .map(|(check, _)| check)
                .collect()
        };
        assert_eq!(
            checks("loading:1\r\nasync_loading:0"),
            [ServerCheck::Eviction]
        );
        assert_eq!(
            checks("loading:0\r\nasync_loading:1"),
            [ServerCheck::Eviction]
        );
        assert_eq!(
            checks("loading:0\r\nasync_loading:0"),
            [ServerCheck::Eviction, ServerCheck::Persistence]
        );
    }

    #[test]
    fn each_risky_setting_is_reported() {
        let found =
            Info("redis_version:6.0.20\r\nmaxmemory_policy:allkeys-lru\r\nrole:slave\r\naof_enabled:0\r\n").problems(false);
        let told = [
            (ServerCheck::Version, "6.0.20"),
            (ServerCheck::Eviction, "allkeys-lru"),
            (ServerCheck::Role, "replica"),
            (ServerCheck::Persistence, "two callers"),
        ];
        assert_eq!(found.len(), told.len(), "{found:?}");
        for ((check, text), (expected, part)) in found.iter().zip(told) {
            assert!(
                *check == expected && text.contains(part),
                "{expected:?}: {text}"
            );
        }
    }
}
