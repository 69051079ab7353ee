//! The injected faults, as the journal records them. The checks derive their excuses from these.
//!
//! - A [`Loss`] (`lost` line) says that a server may have lost locks or results, by a restart, a
//!   failover, a flush or a clock step. Only a loss can excuse two holders of one lock.
//! - A [`Broken`] (`broken` line) is the interval of any fault, with or without a loss. It excuses
//!   delays, such as a late release.
//! - An [`Ahead`] (`ahead` line) says that a server's clock was ahead. Together with a loss, it can
//!   excuse a falling fencing token.
//! - A [`Stall`] (`stall` line) is no injected fault, but a time that the machine has lost. It
//!   extends a time limit by its own length, and excuses nothing else.
//!
//! The injector writes these lines from what it did, and from the replica's measured lag. It
//! doesn't know which entries a server really lost. So a loss covers each lock that it could have
//! hit. The report limits the share of a run that losses cover ([`Failed::share_of_time`]).
//!
//! All durations here are those of time scale 1.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::client::calls::KEYS;
use crate::client::{MARK, ttl};
use crate::history::{Event, What, nanos};
use crate::scale::scaled;

/// The [`Loss::why`] of a step of a server's clock. Locks may expire early, but no data is lost. A
/// forward step always counts. A backward step counts on Redis, where it can drop a shared lock.
pub(crate) const STEP: &str = "step of the clock";
/// The [`Loss::why`] of a forward step of one Redlock server's clock. Locks expire early on that
/// server only.
pub(crate) const STEP_OF_ONE: &str = "step of one of several clocks";
/// The [`Loss::why`] of a failover in which `replica_acks` covers all replicas. The new primary has
/// each confirmed grant and result, but may lack renewals.
pub(crate) const CONFIRMED_FAILOVER: &str =
    "failover, after all replicas had confirmed what was granted";
/// The [`Loss::why`] of a failover to a replica that had all writes up to [`Loss::from`].
pub(crate) const FAILOVER: &str = "failover";
/// The [`Loss::why`] of a restart from a snapshot that was taken after [`Loss::from`]. Each lock in
/// the snapshot comes back with the expiry that it had then.
pub(crate) const SAVED: &str = "back with what was saved";

/// The time in which a holder notices a lost lock, once the server answers again. Its next renewal
/// is due within a third of the ttl (267 ms), and gets its reply within the command timeout
/// (400 ms).
const NOTICED: Duration = Duration::from_millis(267 + 400);
/// The allowance for a busy machine: a step may get its stamp this long after the lease has ended,
/// if it began before.
const SLACK: Duration = Duration::from_millis(50);
/// How long a fault may still delay a client after its end. Delayed requests arrive, lost requests
/// time out, and their retries need replies. PostgreSQL also starts a process for each new
/// connection.
const AFTERMATH: Duration = Duration::from_secs(1);
/// The same for a fault of a server other than PostgreSQL. Redis answers its backlog at once, so
/// clients only have to reconnect.
const AFTERMATH_OF_SERVER: Duration = Duration::from_millis(200);

/// A fault in which a server may have lost locks or results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    /// The cause. Any text other than the five constants above means that all data may be lost.
    pub(crate) why: String,
    /// The loss happened between `from` and `to`. It affects nothing that was granted after `to`.
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// When the server, or its successor, answered again.
    pub(crate) back: u64,
    /// What the affected cluster node serves: the keys of the test's fixed locks, and its hash
    /// slots as `<first>-<last>` or `<slot>`. Empty if the loss affects all keys.
    pub(crate) keys: Vec<String>,
}

impl Loss {
    /// Formats the loss as a journal line, without the stamp and the writer.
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
        let mut number = || words.next()?.parse().ok();
        let (from, to, back) = (number()?, number()?, number()?);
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

    /// Returns whether the cause is a clock step.
    pub(crate) fn is_step(&self) -> bool {
        self.why == STEP || self.is_of_one()
    }

    /// Returns whether the cause is a clock step of one Redlock server. That server can then grant
    /// a lock to a second client.
    pub(crate) fn is_of_one(&self) -> bool {
        self.why == STEP_OF_ONE
    }

    /// Returns whether confirmed grants survive the loss. Renewals may still be lost, because they
    /// don't wait for replicas.
    pub(crate) fn keeps_grants(&self) -> bool {
        self.why == CONFIRMED_FAILOVER
    }

    /// Returns whether all writes up to [`Loss::from`] survive, in a snapshot or on a replica.
    pub(crate) fn keeps_earlier_writes(&self) -> bool {
        self.why == SAVED || self.why == FAILOVER
    }

    /// Returns whether the loss can destroy a result or a mark that was saved by `at`.
    ///
    /// Three causes can't. A clock step is seconds long, and results are kept for an hour. With
    /// `replica_acks`, replicas confirm a result as they do a grant. And a snapshot or a promoted
    /// replica has all that was saved before [`Loss::from`].
    pub(crate) fn forgets_result(&self, at: u64) -> bool {
        !(self.is_step() || self.keeps_grants() || self.keeps_earlier_writes() && at <= self.from)
    }

    /// Returns whether the loss may affect `key`. On a cluster, a charge is affected through the
    /// hash slot of its key or of its mark. Orders and jobs count as affected by a loss on any
    /// node.
    pub(crate) fn concerns(&self, key: &str) -> bool {
        if self.keys.is_empty() {
            return true;
        }
        if key.starts_with("charge:") {
            // Redis names escape the percent sign of a mark's key.
            let mark = format!("{key}{}", MARK.replace('%', "%25"));
            return self.has_slot_of(key) || self.has_slot_of(&mark);
        }
        // There are too many orders and due times to ask each node for their keys.
        let is_numerous = key.starts_with("order:") || key.starts_with("job:");
        is_numerous || self.keys.iter().any(|other| other == key)
    }

    fn has_slot_of(&self, key: &str) -> bool {
        let slot = hash_slot(key);
        let mut ranges = self.keys.iter().filter_map(|word| slot_range(word));
        ranges.any(|range| range.contains(&slot))
    }

    /// Returns the latest time at which `client` may still use a lock that this loss destroyed.
    ///
    /// The holder stops at its next renewal, [`NOTICED`] after the server is back. If the lock
    /// isn't renewed, or another fault may delay that renewal, the holder stops when its lease
    /// ends, one ttl after the loss. Both bounds include [`SLACK`]. A stall delays the renewal by
    /// its own length.
    pub(crate) fn ends(&self, client: &str, is_renewed: bool, failed: &Failed) -> u64 {
        // The last successful renewal was sent before `self.to`, so its lease ends within a ttl.
        let lease = self.to.saturating_add(nanos(ttl() + scaled(SLACK)));
        let noticed = failed.deadline(self.back.max(self.to), nanos(scaled(NOTICED + SLACK)));
        // A fault can delay the renewal if it overlaps the time from the loss to `noticed`.
        let hinders = |other: &&Broken| {
            other.hits(client) && other.from < noticed && self.from <= other.mended()
        };
        // The server fault that caused this loss doesn't count, because `back` covers it.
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

/// The values of [`Broken::who`] for a fault that hits all clients. `SERVER` is a fault of any
/// store but PostgreSQL. `CLIENTS` is a fault of links that the clients share.
pub(crate) const SERVER: &str = "server";
pub(crate) const POSTGRES: &str = "postgres";
pub(crate) const CLIENTS: &str = "clients";

/// The interval of a fault, and the clients that it hits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Broken {
    /// The number of the client whose process, clock or links failed, or one of the constants
    /// above.
    pub(crate) who: String,
    pub(crate) from: u64,
    /// The end of the fault. `u64::MAX` for a killed client, which never comes back.
    pub(crate) to: u64,
}

impl Broken {
    /// Formats the fault as a journal line, without the stamp and the writer.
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

    /// Returns when the fault can no longer delay a client: its end, plus the time to recover.
    pub(crate) fn mended(&self) -> u64 {
        self.to.saturating_add(nanos(scaled(if self.who == SERVER {
            AFTERMATH_OF_SERVER
        } else {
            AFTERMATH
        })))
    }
}

/// An interval in which a server's wall clock was ahead by `by`, relative to its setting after
/// `to`.
///
/// Fencing tokens are at least the clock's time in microseconds. So the tokens from this interval
/// are higher than those that the server would derive from its clock right after it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ahead {
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) by: Duration,
}

impl Ahead {
    /// Formats the interval as a journal line, without the stamp and the writer.
    pub(crate) fn line(&self) -> String {
        format!("ahead {} {} {}", self.from, self.to, self.by.as_nanos())
    }

    /// Parses the fields of an `ahead` line.
    pub(crate) fn read(text: &str) -> Option<Ahead> {
        let mut numbers = text.split(' ').map(|word| word.parse().ok());
        let mut number = || numbers.next()?;
        Some(Ahead {
            from: number()?,
            to: number()?,
            by: Duration::from_nanos(number()?),
        })
    }

    /// Returns when the clock has passed the fencing tokens from this interval: `by` after it was
    /// set back, plus [`AFTERMATH`].
    pub(crate) fn caught_up(&self) -> u64 {
        self.to.saturating_add(nanos(self.by + scaled(AFTERMATH)))
    }
}

/// An interval in which the machine gave no processor to a thread that needed one, or in which
/// Kubernetes was too slow with a plain write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stall {
    pub(crate) from: u64,
    pub(crate) to: u64,
}

impl Stall {
    /// Formats the stall as a journal line, without the stamp and the writer.
    pub(crate) fn line(self) -> String {
        format!("stall {} {}", self.from, self.to)
    }

    /// Parses the fields of a `stall` line.
    pub(crate) fn read(text: &str) -> Option<Stall> {
        let (from, to) = text.split_once(' ')?;
        Some(Stall {
            from: from.parse().ok()?,
            to: to.parse().ok()?,
        })
    }

    /// Sorts stalls, and joins those that overlap, so that no time counts twice.
    pub(crate) fn merge(mut stalls: Vec<Stall>) -> Vec<Stall> {
        stalls.sort_by_key(|stall| stall.from);
        stalls.dedup_by(|next, merged| {
            let overlaps = next.from <= merged.to;
            if overlaps {
                merged.to = merged.to.max(next.to);
            }
            overlaps
        });
        stalls
    }

    pub(crate) fn length(self) -> u64 {
        self.to - self.from
    }

    /// Returns how much of the stall lies between `from` and `to`.
    pub(crate) fn within(self, from: u64, to: u64) -> u64 {
        self.to.min(to).saturating_sub(self.from.max(from))
    }
}

/// All faults of a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failed {
    pub(crate) losses: Vec<Loss>,
    pub(crate) broken: Vec<Broken>,
    pub(crate) ahead: Vec<Ahead>,
    /// The stalls in the order of time. They don't overlap.
    pub(crate) stalls: Vec<Stall>,
}

impl Failed {
    /// Collects the `lost`, `broken`, `ahead` and `stall` lines.
    pub(crate) fn of(events: &[Event]) -> Failed {
        let mut failed = Failed::default();
        for event in events {
            match &event.what {
                What::Lost(loss) => failed.losses.push(loss.clone()),
                What::Broken(broken) => failed.broken.push(broken.clone()),
                What::Ahead(ahead) => failed.ahead.push(ahead.clone()),
                What::Stall(stall) => failed.stalls.push(*stall),
                _ => {}
            }
        }
        failed
    }

    /// Returns whether a fault, including the recovery from it, may have delayed `client` at any
    /// time from `from` to `to`.
    pub(crate) fn hindered(&self, client: &str, from: u64, to: u64) -> bool {
        self.broken
            .iter()
            .any(|broken| broken.hits(client) && broken.from <= to && from <= broken.mended())
    }

    /// Returns for how long the machine has stalled between `from` and `to`.
    pub(crate) fn stalled(&self, from: u64, to: u64) -> u64 {
        self.stalls.iter().map(|stall| stall.within(from, to)).sum()
    }

    /// Returns the end of a time limit that begins at `from`, and stands still during stalls.
    pub(crate) fn deadline(&self, from: u64, limit: u64) -> u64 {
        let mut deadline = from.saturating_add(limit);
        for stall in &self.stalls {
            if stall.from < deadline {
                deadline = deadline.saturating_add(stall.within(from, u64::MAX));
            }
        }
        deadline
    }

    /// Returns the start of a time limit that ends at `to`, and stands still during stalls.
    pub(crate) fn before(&self, to: u64, limit: u64) -> u64 {
        let mut start = to.saturating_sub(limit);
        for stall in self.stalls.iter().rev() {
            if stall.to > start {
                start = start.saturating_sub(stall.within(0, to));
            }
        }
        start
    }

    /// Returns the share of the time in which a loss could excuse two holders, averaged over the
    /// fixed keys (`x:`, `rw:` and `p:`).
    ///
    /// A loss counts from [`Loss::from`] to [`Loss::ends`] for a renewed lock, and overlapping
    /// losses count once. Faults of single clients don't extend it here. The whole time lasts from
    /// the first event to the last `fault` line.
    pub(crate) fn share_of_time(&self, events: &[Event]) -> f64 {
        let (Some(begin), Some(end)) =
            (events.first(), events.iter().rfind(|event| is_fault(event)))
        else {
            return 0.0;
        };
        let (mut exempt, mut whole) = (Duration::ZERO, Duration::ZERO);
        for key in ["x", "rw", "p"]
            .iter()
            .flat_map(|kind| (0..KEYS).map(move |key| format!("{kind}:{key}")))
        {
            let mut last = begin.at;
            let mut losses: Vec<_> = self
                .losses
                .iter()
                .filter(|loss| loss.concerns(&key))
                .collect();
            losses.sort_by_key(|loss| loss.from);
            for loss in losses {
                let to = loss.ends("", true, self).min(end.at);
                exempt += Duration::from_nanos(to.saturating_sub(loss.from.max(last)));
                last = last.max(to);
            }
            whole += Duration::from_nanos(end.at.saturating_sub(begin.at));
        }
        exempt.as_secs_f64() / whole.as_secs_f64().max(f64::MIN_POSITIVE)
    }

    /// Returns the losses that may have destroyed an entry of `key` that was requested at `since`,
    /// so that it was missing at `next`.
    pub(crate) fn forgetting<'a>(
        &'a self,
        key: &'a str,
        since: u64,
        next: u64,
    ) -> impl Iterator<Item = &'a Loss> {
        // A loss that was over before the request can't affect the entry. A loss that began after
        // `next` can't explain what was seen then.
        let straddled =
            move |loss: &&Loss| loss.concerns(key) && since < loss.to && loss.from <= next;
        self.losses.iter().filter(straddled)
    }
}

fn is_fault(event: &Event) -> bool {
    matches!(event.what, What::Fault(_))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::read;

    const MILLI: u64 = 1_000_000;

    fn loss() -> Loss {
        Loss {
            why: "flush".to_owned(),
            from: 200 * MILLI,
            to: 210 * MILLI,
            back: 210 * MILLI,
            keys: Vec::new(),
        }
    }

    #[test]
    fn fault_lines_round_trip() {
        let loss = Loss {
            keys: vec!["x:1".to_owned(), "p:2".to_owned()],
            ..loss()
        };
        let broken = Broken {
            who: "7".to_owned(),
            from: 1,
            to: 9,
        };
        let ahead = Ahead {
            from: 3,
            to: 4,
            by: Duration::from_secs(5),
        };
        let failed = Failed::of(&read(&format!(
            "1 - {}\n2 - {}\n3 - {}\n",
            loss.line(),
            broken.line(),
            ahead.line()
        )));
        assert_eq!(
            (failed.losses, failed.broken, failed.ahead),
            (vec![loss], vec![broken], vec![ahead])
        );
    }

    #[test]
    fn overlapping_losses_count_once_in_the_exempt_share() {
        let failed = |losses| {
            Failed {
                losses,
                ..Failed::default()
            }
            .share_of_time(&read("0 - fault a\n2000000000 - fault b\n"))
        };
        assert!(
            (failed(vec![loss()]) - 0.3635).abs() < 0.001,
            "{}",
            failed(vec![loss()])
        );
        assert!((failed(vec![loss(), loss()]) - 0.3635).abs() < 0.001);
        let of_one = Loss {
            keys: vec!["x:1".to_owned()],
            ..loss()
        };
        assert!((failed(vec![of_one]) - 0.3635 / 15.0).abs() < 0.001);
        assert!(failed(Vec::new()).abs() < f64::EPSILON);
    }

    #[test]
    fn a_loss_affects_only_earlier_requests_for_its_keys() {
        let failed = |keys: &[&str]| {
            let keys = keys.iter().map(|key| (*key).to_owned()).collect();
            Failed {
                losses: vec![Loss { keys, ..loss() }],
                ..Failed::default()
            }
        };
        let is_forgotten = |failed: Failed, since, next| {
            failed.forgetting("k", since * MILLI, next * MILLI).count() > 0
        };
        assert!(is_forgotten(failed(&[]), 190, 200) && is_forgotten(failed(&["j", "k"]), 190, 200));
        assert!(!is_forgotten(failed(&["j"]), 190, 200));
        assert!(!is_forgotten(failed(&[]), 210, 300) && !is_forgotten(failed(&[]), 100, 199));
    }

    /// The slots were measured with `CLUSTER KEYSLOT`.
    #[test]
    fn a_charge_is_lost_only_with_the_slot_of_its_key_or_of_its_mark() {
        let concerns = |slots: &str| {
            let keys = vec!["x:1".to_owned(), slots.to_owned()];
            Loss { keys, ..loss() }.concerns("charge:1")
        };
        assert!(concerns("4751") && concerns("13303") && concerns("0-16383"));
        assert!(!concerns("0-100"));
    }

    #[test]
    fn the_next_renewal_notices_a_loss_unless_another_fault_delays_it() {
        let ends = |broken: &[Broken]| {
            let failed = Failed {
                broken: broken.to_vec(),
                ..Failed::default()
            };
            loss().ends("7", true, &failed) / MILLI
        };
        let broken = |who: &str, from: u64, to: u64| {
            [Broken {
                who: who.to_owned(),
                from: from * MILLI,
                to: to * MILLI,
            }]
        };
        assert_eq!(ends(&[]), 210 + 267 + 400 + 50);
        assert_eq!(ends(&broken("8", 300, 400)), 210 + 267 + 400 + 50);
        assert_eq!(ends(&broken("7", 300, 400)), 210 + 800 + 50);
        // An earlier server fault delays the renewal. The fault that caused the loss doesn't.
        assert_eq!(ends(&broken("server", 10, 20)), 210 + 800 + 50);
        assert_eq!(ends(&broken("server", 200, 220)), 210 + 267 + 400 + 50);
        let unrenewed = loss().ends("7", false, &Failed::default());
        assert_eq!(unrenewed / MILLI, 210 + 800 + 50);
    }

    #[test]
    fn a_time_limit_stands_still_during_stalls() {
        let failed = Failed::of(&read("20 - stall 10 20\n70 - stall 40 70\n"));
        let deadlines = [(0, 10), (0, 11), (15, 10), (0, 31), (70, 5)];
        assert_eq!(
            deadlines.map(|(from, limit)| failed.deadline(from, limit)),
            [10, 21, 30, 71, 75]
        );
        let starts = [(80, 10), (80, 11), (50, 10), (80, 31), (10, 5)];
        assert_eq!(
            starts.map(|(to, limit)| failed.before(to, limit)),
            [70, 39, 30, 9, 5]
        );
        assert_eq!(failed.stalled(15, 50), 15);
    }

    #[test]
    fn overlapping_stalls_count_once() {
        let stall = |(from, to)| Stall { from, to };
        let stalls = [(40, 50), (10, 30), (15, 20), (25, 35)].map(stall);
        assert_eq!(Stall::merge(stalls.into()), [(10, 35), (40, 50)].map(stall));
    }

    #[test]
    fn a_stall_delays_the_notice_of_a_loss_by_its_length_up_to_the_lease() {
        let ends = |millis: u64| {
            let line = format!("1 - stall {} {}\n", 300 * MILLI, (300 + millis) * MILLI);
            loss().ends("7", true, &Failed::of(&read(&line))) / MILLI
        };
        assert_eq!(ends(60), 210 + 267 + 400 + 50 + 60);
        assert_eq!(ends(5_000), 210 + 800 + 50);
    }
}
