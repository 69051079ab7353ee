//! Defines how the journal records the injected faults. The checks use these records to decide
//! whether an apparent violation was caused by a fault that distlock's guarantees don't cover.
//!
//! - A [`Loss`] (`lost` line) records that a server may have lost locks or results, through a
//!   restart, a failover, a flush or a clock jump. Nothing else can explain two holders of one
//!   lock.
//! - A [`Broken`] (`broken` line) records the duration of any fault, whether or not it lost data.
//!   It explains delays, such as a late release.
//! - An [`Ahead`] (`ahead` line) records that a server's clock was ahead. Together with a data
//!   loss, it can explain a decreasing fencing token.
//! - A [`Stall`] (`stall` line) isn't an injected fault, but an interval in which the machine was
//!   too slow. It only extends time limits by its own duration.
//!
//! The fault injector writes these lines based on what it did and on the measured replication lag.
//! It can't tell which entries a server really lost, so each [`Loss`] covers every lock that may
//! have been affected. To keep the test meaningful, the report limits how much of a run may be
//! exempt because of possible data loss ([`Failed::share_of_time`]).
//!
//! The durations in this module are given for a time scale of 1.

mod failed;
mod stall;

use std::ops::RangeInclusive;
use std::time::Duration;

pub(crate) use self::failed::Failed;
pub(crate) use self::stall::Stall;
use crate::client::{MARK, ttl};
use crate::scale::scaled;
use crate::timestamp::Timestamp;

/// The [`Loss::why`] value for a server clock jump, which can make locks expire early but doesn't
/// delete any data. A forward jump is always recorded as a [`Loss`]. A backward jump is only
/// recorded on Redis, where it can cause a shared lock to be dropped.
pub(crate) const STEP: &str = "step of the clock";
/// The [`Loss::why`] value for a forward clock jump on one Redlock server. Locks expire early on
/// that server only.
pub(crate) const STEP_OF_ONE: &str = "step of one of several clocks";
/// The [`Loss::why`] value for a failover when `replica_acks` requires every replica to acknowledge
/// writes. The new primary has all acknowledged locks and results, but may be missing renewals.
pub(crate) const CONFIRMED_FAILOVER: &str =
    "failover, after all replicas had confirmed what was granted";
/// The [`Loss::why`] value for a failover to a replica that had received all writes up to
/// [`Loss::from`].
pub(crate) const FAILOVER: &str = "failover";
/// The [`Loss::why`] value for a restart from a snapshot taken after [`Loss::from`]. Locks are
/// restored with the expiry times that they had in the snapshot.
pub(crate) const SAVED: &str = "back with what was saved";

/// How long a holder may take to notice a lost lock, once the server is reachable again. Its next
/// renewal is due within a third of the ttl (267 ms), and the reply arrives within the command
/// timeout (400 ms).
const DETECTION: Duration = Duration::from_millis(267 + 400);
/// Extra time to allow for a busy machine. Work that began before its lease expired may be logged
/// up to this long after the expiry.
const SLACK: Duration = Duration::from_millis(50);
/// How long a fault may keep delaying a client after the fault has ended. During this time, delayed
/// requests still arrive, and lost requests time out and are retried. PostgreSQL also has to start
/// a process for each new connection.
const RECOVERY: Duration = Duration::from_secs(1);
/// A shorter version of [`RECOVERY`] for server faults on every store except PostgreSQL. Redis
/// processes its backlog immediately, so clients only need time to reconnect.
const SERVER_RECOVERY: Duration = Duration::from_millis(200);

/// A fault in which a server may have lost locks or results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    /// The cause of the loss. If it isn't one of the five constants above, the checks assume that
    /// all data may have been lost.
    pub(crate) why: String,
    /// The data loss happened between `from` and `to`. It doesn't affect locks that were granted
    /// after `to`.
    pub(crate) from: Timestamp,
    pub(crate) to: Timestamp,
    /// When the server, or its replacement after a failover, started responding again.
    pub(crate) back: Timestamp,
    /// The lock keys and hash slots on the affected cluster node. Only the test's fixed set of lock
    /// keys is listed, and slots are written as `<first>-<last>` or `<slot>`. An empty list means
    /// that all keys are affected.
    pub(crate) keys: Vec<String>,
}

impl Loss {
    /// Formats the loss as a journal line, without the leading timestamp and `who` fields.
    pub(crate) fn line(&self) -> String {
        let keys = if self.keys.is_empty() {
            "*".to_owned()
        } else {
            self.keys.join(",")
        };
        format!(
            "lost {} {} {} {keys} {}",
            self.from, self.to, self.back, self.why
        )
    }

    /// Parses the fields of a `lost` line.
    pub(crate) fn read(text: &str) -> Option<Loss> {
        let mut words = text.splitn(5, ' ');
        let mut stamp = || words.next()?.parse().ok();
        let (from, to, back) = (stamp()?, stamp()?, stamp()?);
        let keys = words
            .next()?
            .split(',')
            .filter(|key| *key != "*")
            .map(str::to_owned)
            .collect();
        Some(Loss {
            why: words.next()?.to_owned(),
            from,
            to,
            back,
            keys,
        })
    }

    /// Returns whether this loss was caused by a jump of a server's clock.
    pub(crate) fn is_step(&self) -> bool {
        self.why == STEP || self.is_redlock_step()
    }

    /// Returns whether this loss was caused by a clock jump on one Redlock server. That server can
    /// then grant a lock to a second client.
    pub(crate) fn is_redlock_step(&self) -> bool {
        self.why == STEP_OF_ONE
    }

    /// Returns whether locks that the replicas acknowledged survive this fault. Renewals may still
    /// be lost, because they don't wait for replicas.
    pub(crate) fn keeps_grants(&self) -> bool {
        self.why == CONFIRMED_FAILOVER
    }

    /// Returns whether all writes up to [`Loss::from`] survive, in a snapshot or on a replica.
    pub(crate) fn keeps_earlier_writes(&self) -> bool {
        self.why == SAVED || self.why == FAILOVER
    }

    /// Returns whether this fault could have erased a result that was saved at or before `at`. The
    /// same applies to the in-progress markers of at-most-once calls.
    ///
    /// Three kinds of fault leave results intact. A clock jump moves the time by only a few
    /// seconds, while results are retained for an hour. A failover loses no results if
    /// `replica_acks` required every replica to acknowledge them. Finally, a snapshot or a promoted
    /// replica contains everything that was saved before [`Loss::from`].
    pub(crate) fn forgets_result(&self, at: Timestamp) -> bool {
        !(self.is_step() || self.keeps_grants() || self.keeps_earlier_writes() && at <= self.from)
    }

    /// Returns whether this data loss may affect `key`. On a cluster, a charge is affected if the
    /// node serves the hash slot of its key or of its in-progress marker. Order and job keys are
    /// assumed to be affected regardless of which node lost data.
    pub(crate) fn concerns(&self, key: &str) -> bool {
        if self.keys.is_empty() {
            return true;
        }
        if key.starts_with("charge:") {
            // The key of the in-progress marker contains a percent sign, which is escaped in Redis
            // key names.
            let mark = format!("{key}{}", MARK.replace('%', "%25"));
            return self.has_slot_of(key) || self.has_slot_of(&mark);
        }
        // Treat orders and job runs as always affected, because there are too many of them to look
        // up which node stores each key.
        let is_numerous = key.starts_with("order:") || key.starts_with("job:");
        is_numerous || self.keys.iter().any(|other| other == key)
    }

    fn has_slot_of(&self, key: &str) -> bool {
        let slot = hash_slot(key);
        let mut ranges = self.keys.iter().filter_map(|word| slot_range(word));
        ranges.any(|range| range.contains(&slot))
    }

    /// Returns the time by which `client` must have stopped using a lock that was lost in this
    /// fault.
    ///
    /// Normally, the holder notices at its next renewal, within [`DETECTION`] of the server coming
    /// back. If renewal is turned off or could be delayed by another fault, the holder has until
    /// its lease expires, one ttl after the loss. Both limits include [`SLACK`], and the renewal
    /// limit is extended by any time for which the machine stalled.
    pub(crate) fn ends(&self, client: &str, is_renewed: bool, failed: &Failed) -> Timestamp {
        // The last successful renewal was sent before `self.to`, so its lease expires within a ttl.
        let lease = self.to.saturating_add(ttl() + scaled(SLACK));
        let noticed = failed.deadline(self.back.max(self.to), scaled(DETECTION + SLACK));
        // A fault can delay the renewal if it overlaps the time from the loss to `noticed`.
        let hinders = |other: &&Broken| {
            other.hits(client) && other.from < noticed && self.from <= other.recovered_at()
        };
        // Ignore the server fault that caused this data loss, because `back` already includes its
        // duration.
        let is_other =
            |other: &&Broken| !other.is_server() || !(other.from..=other.to).contains(&self.to);
        let mut hindering = failed.broken.iter().filter(hinders);
        if !is_renewed || hindering.any(|other| is_other(&other)) {
            lease
        } else {
            lease.min(noticed)
        }
    }
}

/// Parses hash slots as `CLUSTER NODES` prints them.
pub(crate) fn slot_range(word: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = word.split_once('-').unwrap_or((word, word));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

/// Returns the hash slot of a hash tag: its CRC-16/XMODEM, modulo the number of slots.
fn hash_slot(tag: &str) -> u16 {
    let mut crc = 0_u16;
    for byte in tag.bytes() {
        crc ^= u16::from(byte) << 8;
        for _ in 0..8 {
            crc = (crc << 1) ^ if crc & 0x8000 == 0 { 0 } else { 0x1021 };
        }
    }
    crc % 16_384
}

/// The values of [`Broken::who`] for faults that affect all clients. `POSTGRES` is for PostgreSQL
/// server faults, `SERVER` is for server faults on any other store, and `CLIENTS` is for network
/// faults on proxies that all clients share.
pub(crate) const SERVER: &str = "server";
pub(crate) const POSTGRES: &str = "postgres";
pub(crate) const CLIENTS: &str = "clients";

/// Records when a fault was active and which clients it affected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Broken {
    /// The number of the client whose process, clock or network was affected. Faults that affect
    /// all clients use one of the constants above.
    pub(crate) who: String,
    pub(crate) from: Timestamp,
    /// The end of the fault. `Timestamp::MAX` for a killed client, which never comes back.
    pub(crate) to: Timestamp,
}

impl Broken {
    /// Formats the fault as a journal line, without the leading timestamp and `who` fields.
    pub(crate) fn line(&self) -> String {
        format!("broken {} {} {}", self.who, self.from, self.to)
    }

    /// Parses the fields of a `broken` line.
    pub(crate) fn read(text: &str) -> Option<Broken> {
        let mut words = text.split(' ');
        let who = words.next()?.to_owned();
        Some(Broken {
            who,
            from: words.next()?.parse().ok()?,
            to: words.next()?.parse().ok()?,
        })
    }

    /// Returns whether the fault may delay this client.
    pub(crate) fn hits(&self, client: &str) -> bool {
        self.is_server() || self.who == CLIENTS || self.who == client
    }

    fn is_server(&self) -> bool {
        self.who == SERVER || self.who == POSTGRES
    }

    /// Returns the time by which clients should have recovered from the fault.
    pub(crate) fn recovered_at(&self) -> Timestamp {
        self.to.saturating_add(scaled(if self.who == SERVER {
            SERVER_RECOVERY
        } else {
            RECOVERY
        }))
    }
}

/// An interval in which a server's wall clock was ahead by `by`. At `to`, the clock was set back by
/// that amount.
///
/// A fencing token is never lower than the server's time in microseconds. If the server loses its
/// last token soon after the clock is set back, its next token can therefore be lower than the ones
/// issued in this interval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ahead {
    pub(crate) from: Timestamp,
    pub(crate) to: Timestamp,
    pub(crate) by: Duration,
}

impl Ahead {
    /// Formats the interval as a journal line, without the leading timestamp and `who` fields.
    pub(crate) fn line(&self) -> String {
        format!("ahead {} {} {}", self.from, self.to, self.by.as_nanos())
    }

    /// Parses the fields of an `ahead` line.
    pub(crate) fn read(text: &str) -> Option<Ahead> {
        let mut words = text.split(' ');
        Some(Ahead {
            from: words.next()?.parse().ok()?,
            to: words.next()?.parse().ok()?,
            by: Duration::from_nanos(words.next()?.parse().ok()?),
        })
    }

    /// Returns when the clock has caught up with the fencing tokens that were issued in this
    /// interval. That is `by` after the clock was set back, plus [`RECOVERY`].
    pub(crate) fn caught_up(&self) -> Timestamp {
        self.to.saturating_add(self.by + scaled(RECOVERY))
    }
}
