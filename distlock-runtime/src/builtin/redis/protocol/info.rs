//! Parses the reply to `INFO`, and finds the settings with which a server can lose data.

use super::capabilities::older_than;
use crate::builtin::ServerCheck;
use crate::builtin::hazard::Hazard;

/// The oldest version on which locks work.
const MIN_VERSION: (u32, u32) = (6, 0);

/// The oldest version that distlock is tested with.
const TESTED: (u32, u32) = (6, 2);

/// The reply to `INFO`. A server that hides its settings has an empty reply.
pub(crate) struct Info<'a>(pub(crate) &'a str);

/// The replicas that a primary sends its writes to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Followers {
    /// The replicas that have acknowledged a write, or have fallen silent before they did.
    pub(crate) settled: u32,
    /// The replicas that respond, but haven't acknowledged a write. Each is either still loading
    /// its snapshot, which can take minutes, or is about to send its first acknowledgement.
    pub(crate) new: u32,
}

impl Info<'_> {
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        self.0
            .lines()
            .find_map(|line| line.trim_end().strip_prefix(name)?.strip_prefix(':'))
    }

    fn is_zero(&self, name: &str) -> bool {
        self.field(name) == Some("0")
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

    pub(crate) fn is_replica(&self) -> bool {
        self.field("role") == Some("slave")
    }

    /// Returns the number of replicas of any kind that are connected.
    pub(crate) fn replicas(&self) -> u32 {
        self.field("connected_slaves")
            .and_then(|count| count.parse().ok())
            .unwrap_or_default()
    }

    /// Counts the replicas that could be promoted.
    ///
    /// A replica isn't `online` until it has received its snapshot. A backup tool has no port, and
    /// neither does the placeholder that Azure reports.
    pub(crate) fn followers(&self) -> Followers {
        let mut followers = Followers::default();
        for replica in self.online_replicas() {
            if detail(replica, "offset") == Some(0) && detail(replica, "lag") < Some(2) {
                followers.new += 1;
            } else {
                followers.settled += 1;
            }
        }
        followers
    }

    /// Returns how many seconds ago the most silent replica last contacted the server.
    pub(crate) fn longest_lag(&self) -> Option<u64> {
        let replicas = self.online_replicas();
        replicas.filter_map(|replica| detail(replica, "lag")).max()
    }

    fn online_replicas(&self) -> impl Iterator<Item = &str> {
        self.0.lines().filter(|line| {
            line.starts_with("slave")
                && line.contains("state=online")
                && detail(line, "port") != Some(0)
        })
    }

    /// Returns whether the server has replicas, has had some, or has been one.
    pub(crate) fn is_replicated(&self) -> bool {
        self.replicas() > 0 || self.field("repl_backlog_active") == Some("1")
    }

    /// Returns the settings with which the server provably loses marks. `is_local` excuses a server
    /// without persistence, because a stock Redis on a developer's machine has none.
    pub(crate) fn hazards(&self, is_local: bool) -> Vec<Hazard> {
        // Redis evicts nothing until a memory limit is set.
        let eviction = self.eviction().filter(|_| !self.is_zero("maxmemory"));

        // A backlog shows that the server has had a replica or has been one. This is the state of a
        // lone primary after a failover, until its predecessor rejoins. MemoryDB has its own log.
        let has_no_copy = self.is_zero("connected_slaves")
            && self.is_zero("repl_backlog_active")
            && !self.0.contains("MemoryDB");
        let persistence = self.persistence().filter(|_| has_no_copy && !is_local);

        eviction.into_iter().chain(persistence).collect()
    }

    /// Returns every setting that deserves a warning, which includes the [`hazards`](Self::hazards).
    pub(crate) fn risks(&self) -> Vec<Hazard> {
        let risks = [
            self.version(),
            self.eviction(),
            self.role(),
            self.persistence(),
        ];
        risks.into_iter().flatten().collect()
    }

    fn version(&self) -> Option<Hazard> {
        let version = self.field("redis_version")?;
        let limit = if self.is_too_old() {
            "6.0, the minimum version that distlock supports"
        } else if older_than(version, TESTED) {
            "6.2, the oldest version that distlock is tested with"
        } else {
            return None;
        };

        let found = format!("Redis {version} is older than {limit}");
        let fix = "upgrade to 7.0 or later";
        Some(Hazard::new(ServerCheck::Version, found, fix))
    }

    fn eviction(&self) -> Option<Hazard> {
        let policy = self.field("maxmemory_policy")?;
        if policy == "noeviction" {
            return None;
        }

        let found = format!(
            "Redis is configured with `maxmemory-policy {policy}`, so when memory runs low it can \
             evict held locks, saved results and records of started attempts, and work can run \
             twice"
        );
        let fix = "run `CONFIG SET maxmemory-policy noeviction` and `CONFIG REWRITE` on every \
            server, including replicas, or set that policy in your provider's console. Every \
            client's writes then fail while the memory is full. If this server is a cache, or your \
            provider doesn't allow that policy, give distlock a separate server instead. That \
            server starts empty, so finished and in-doubt work can run again there. Before you \
            switch, stop the old processes and resolve the keys in doubt";
        Some(Hazard::new(ServerCheck::Eviction, found, fix))
    }

    fn role(&self) -> Option<Hazard> {
        let found = "this Redis server is a replica and can't grant locks until it is promoted";
        let hazard = || Hazard::new(ServerCheck::Role, found, "connect to its primary");
        self.is_replica().then(hazard)
    }

    fn persistence(&self) -> Option<Hazard> {
        if !self.is_zero("aof_enabled") || self.is_loading() {
            return None;
        }

        let found = "Redis is configured with `appendonly no`, so a restart can lose saved results \
            and let two callers hold the same lock";
        let fix = "on every server, including replicas, run `CONFIG SET appendonly yes`, wait until \
            `INFO` shows no AOF rewrite in progress or scheduled, and then run `CONFIG REWRITE`. \
            If you only edit the configuration file, Redis loses all its data when it restarts. \
            If your provider doesn't have the setting, reduce the risk with a replica";
        Some(Hazard::new(ServerCheck::Persistence, found, fix))
    }
}

/// Returns a number from a line such as `slave0:ip=10.0.0.2,port=6379,state=online,offset=70,lag=0`.
fn detail(replica: &str, name: &str) -> Option<u64> {
    let mut details = replica.split([':', ',']);
    let value = details.find_map(|detail| detail.strip_prefix(name)?.strip_prefix('='));
    value?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ServerCheck::{Eviction, Persistence, Role, Version};

    const STOCK: &str = "redis_version:7.0.15\r\nrole:master\r\nmaxmemory:0\r\n\
        maxmemory_policy:noeviction\r\nloading:0\r\naof_enabled:0\r\nconnected_slaves:0\r\n\
        repl_backlog_active:0\r\n";

    fn checks(hazards: &[Hazard]) -> Vec<ServerCheck> {
        hazards.iter().map(|hazard| hazard.check).collect()
    }

    #[test]
    fn only_a_server_that_provably_forgets_has_hazards() {
        let table: [(&str, &[ServerCheck]); 9] = [
            ("", &[Persistence]),
            ("aof_enabled:1", &[]),
            ("connected_slaves:1", &[]),
            ("repl_backlog_active:1", &[]),
            ("os:Amazon MemoryDB", &[]),
            ("loading:1", &[]),
            ("async_loading:1", &[]),
            ("aof_enabled:1\r\nmaxmemory_policy:volatile-lru", &[]),
            (
                "maxmemory:1000\r\nmaxmemory_policy:volatile-lru",
                &[Eviction, Persistence],
            ),
        ];
        for (fields, expected) in table {
            let info = format!("{fields}\r\n{STOCK}");
            assert_eq!(checks(&Info(&info).hazards(false)), expected, "{fields}");
        }
    }

    #[test]
    fn a_local_server_may_lack_persistence_but_must_not_evict() {
        assert_eq!(Info(STOCK).hazards(true), []);

        let cache = format!("maxmemory:1000\r\nmaxmemory_policy:allkeys-lru\r\n{STOCK}");
        assert_eq!(checks(&Info(&cache).hazards(true)), [Eviction]);
    }

    #[test]
    fn a_hidden_setting_is_no_hazard() {
        assert_eq!(Info("").hazards(false), []);
        assert_eq!(Info("").risks(), []);
        assert_eq!(Info("aof_enabled:0").hazards(false), []);

        // The policy is visible, and nothing shows that it can't take effect.
        let managed = Info("maxmemory_policy:volatile-lru");
        assert_eq!(checks(&managed.hazards(false)), [Eviction]);
    }

    #[test]
    fn each_risky_setting_is_reported() {
        let info = "redis_version:6.0.20\r\nmaxmemory_policy:allkeys-lru\r\nrole:slave\r\n\
            aof_enabled:0\r\n";
        assert_eq!(
            checks(&Info(info).risks()),
            [Version, Eviction, Role, Persistence]
        );
    }

    #[test]
    fn only_replicas_that_follow_the_writes_are_counted() {
        let table = [
            ("ip=10.0.0.2,port=6379,state=online,offset=70,lag=0", 1, 0),
            ("ip=fd00::2,port=6379,state=online,offset=14,lag=9", 1, 0),
            ("ip=10.0.0.2,port=6379,state=online,offset=0,lag=0", 0, 1),
            ("ip=10.0.0.2,port=6379,state=online,offset=0,lag=2", 1, 0),
            ("ip=10.0.0.2,port=6379,state=wait_bgsave,offset=0", 0, 0),
            ("ip=10.0.0.2,port=0,state=online,offset=70,lag=0", 0, 0),
        ];
        for (replica, settled, new) in table {
            let info = format!("slave_priority:100\r\nslave0:{replica}\r\n");
            let expected = Followers { settled, new };
            assert_eq!(Info(&info).followers(), expected, "{replica}");
        }
    }
}
