//! What was made to fail, as the journal has it: when a server forgot, and who was being broken
//! when.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::client::calls::KEYS;
use crate::client::{MARK, ttl};
use crate::history::{Event, What, nanos};
use crate::scale::scaled;

/// Why a server forgets: its clock was set forward, so that leases ended early, and no data is
/// gone.
pub(crate) const STEP: &str = "step of the clock";
/// It is one of several independent servers whose clock was set forward: locks that it had granted
/// have ended there alone.
pub(crate) const STEP_OF_ONE: &str = "step of one of several clocks";
/// Another server takes its place, and each that could have confirmed all that was granted.
pub(crate) const CONFIRMED_FAILOVER: &str =
    "failover, after all replicas had confirmed what was granted";
/// It came back with what it had saved at the beginning of this time. Until when a lock stands was
/// saved with it.
pub(crate) const SAVED: &str = "back with what was saved";

/// How long nobody goes on after a server has forgotten and answers: until the next renewal, which
/// is due after a third of a ttl and has its answer within the command timeout.
const NOTICED: Duration = Duration::from_millis(267 + 400);
/// What a crowded machine may take from the end of a lease to the stamp of a step that was begun
/// before.
const SLACK: Duration = Duration::from_millis(50);
/// How long a client may still suffer from what was mended: what was on its way arrives late,
/// requests that were lost are given up, the next ones have to be answered. A PostgreSQL also
/// starts a process for each new connection.
const AFTERMATH: Duration = Duration::from_secs(1);
/// How long a client may still suffer from a fault of Redis. The server answers its backlog at
/// once, so clients only have to reconnect.
const AFTERMATH_OF_SERVER: Duration = Duration::from_millis(200);

/// A server has forgotten what it had granted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    pub(crate) why: String,
    /// The moment of forgetting lies between these two. Nothing that was granted after `to` is
    /// concerned.
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// When the server, or its successor, answered again.
    pub(crate) back: u64,
    /// The locks on that node of a cluster, and its hash slots as `<first>-<last>` or `<slot>`.
    /// Empty for all keys.
    pub(crate) keys: Vec<String>,
}

impl Loss {
    /// As it stands in the journal.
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

    pub(crate) fn is_step(&self) -> bool {
        self.why == STEP || self.is_of_one()
    }

    /// Whether one of several servers can give its vote twice.
    pub(crate) fn is_of_one(&self) -> bool {
        self.why == STEP_OF_ONE
    }

    /// Whether what was granted is kept, and only renewals may be forgotten: no replica has to
    /// confirm these.
    pub(crate) fn keeps_grants(&self) -> bool {
        self.why == CONFIRMED_FAILOVER
    }

    /// Whether it is known until when each lock stood that is kept.
    pub(crate) fn is_saved(&self) -> bool {
        self.why == SAVED
    }

    /// Whether results are gone that were saved by `at`. The clock doesn't jump so far that one
    /// expires. The library has replicas confirm a result like a lock.
    pub(crate) fn forgets_result(&self, at: u64) -> bool {
        !(self.is_step() || self.keeps_grants() || self.is_saved() && at <= self.from)
    }

    pub(crate) fn concerns(&self, key: &str) -> bool {
        if self.keys.is_empty() {
            return true;
        }
        if key.starts_with("charge:") {
            // Redis names escape the percent sign of a mark's key.
            let mark = format!("{key}{}", MARK.replace('%', "%25"));
            return self.has_slot_of(key) || self.has_slot_of(&mark);
        }
        // There are too many orders and due times to ask each server which ones it has.
        let is_numerous = key.starts_with("order:") || key.starts_with("job:");
        is_numerous || self.keys.iter().any(|other| other == key)
    }

    fn has_slot_of(&self, key: &str) -> bool {
        let slot = hash_slot(key);
        let mut ranges = self.keys.iter().filter_map(|word| slot_range(word));
        ranges.any(|range| range.contains(&slot))
    }

    /// Until when a client goes on at most by a lock that was forgotten: for its lease, and not
    /// beyond the next renewal, unless there is none, or something else keeps it from that.
    pub(crate) fn ends(&self, client: &str, is_renewed: bool, broken: &[Broken]) -> u64 {
        let lease = self.to.saturating_add(nanos(ttl() + scaled(SLACK)));
        let noticed = self
            .back
            .max(self.to)
            .saturating_add(nanos(scaled(NOTICED + SLACK)));
        let hinders = |other: &&Broken| {
            other.hits(client) && other.from < noticed && self.from <= other.mended()
        };
        // The fault itself is over when the server is back.
        let is_other =
            |other: &&Broken| !other.is_server() || !(other.from..=other.to).contains(&self.from);
        if !is_renewed || broken.iter().filter(hinders).any(|other| is_other(&other)) {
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

/// The values of [`Broken::who`] for a fault that hits more than one client.
pub(crate) const SERVER: &str = "server";
pub(crate) const POSTGRES: &str = "postgres";
pub(crate) const CLIENTS: &str = "clients";

/// A client by its number, or all of them, or a server, and from when to when it or its way was
/// broken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Broken {
    pub(crate) who: String,
    pub(crate) from: u64,
    pub(crate) to: u64,
}

impl Broken {
    pub(crate) fn line(&self) -> String {
        format!("broken {} {} {}", self.who, self.from, self.to)
    }

    pub(crate) fn read(text: &str) -> Option<Broken> {
        let mut words = text.split(' ');
        let who = words.next()?.to_owned();
        Some(Broken {
            who,
            from: words.next()?.parse().ok()?,
            to: words.next()?.parse().ok()?,
        })
    }

    pub(crate) fn hits(&self, client: &str) -> bool {
        self.is_server() || self.who == CLIENTS || self.who == client
    }

    fn is_server(&self) -> bool {
        self.who == SERVER || self.who == POSTGRES
    }

    /// When nothing of it is felt any more.
    pub(crate) fn mended(&self) -> u64 {
        self.to.saturating_add(nanos(scaled(if self.who == SERVER {
            AFTERMATH_OF_SERVER
        } else {
            AFTERMATH
        })))
    }
}

/// The wall clock of a server was ahead, and then set back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ahead {
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) by: Duration,
}

impl Ahead {
    pub(crate) fn line(&self) -> String {
        format!("ahead {} {} {}", self.from, self.to, self.by.as_nanos())
    }

    pub(crate) fn read(text: &str) -> Option<Ahead> {
        let mut numbers = text.split(' ').map(|word| word.parse().ok());
        let mut number = || numbers.next()?;
        Some(Ahead {
            from: number()?,
            to: number()?,
            by: Duration::from_nanos(number()?),
        })
    }

    /// Until when tokens may be ahead that were counted on from those of that clock.
    pub(crate) fn caught_up(&self) -> u64 {
        self.to.saturating_add(nanos(self.by + scaled(AFTERMATH)))
    }
}

/// All that was made to fail.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failed {
    pub(crate) losses: Vec<Loss>,
    pub(crate) broken: Vec<Broken>,
    pub(crate) ahead: Vec<Ahead>,
}

impl Failed {
    pub(crate) fn of(events: &[Event]) -> Failed {
        let mut failed = Failed::default();
        for event in events {
            match &event.what {
                What::Lost(loss) => failed.losses.push(loss.clone()),
                What::Broken(broken) => failed.broken.push(broken.clone()),
                What::Ahead(ahead) => failed.ahead.push(ahead.clone()),
                _ => {}
            }
        }
        failed
    }

    /// Whether a client, or a server, was hindered at some time between these two.
    pub(crate) fn hindered(&self, client: &str, from: u64, to: u64) -> bool {
        self.broken
            .iter()
            .any(|broken| broken.hits(client) && broken.from <= to && from <= broken.mended())
    }

    /// In what share of the time, over all keys, something may have been forgotten, or a lock go on
    /// that was.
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
                let to = loss.ends("", true, &self.broken).min(end.at);
                exempt += Duration::from_nanos(to.saturating_sub(loss.from.max(last)));
                last = last.max(to);
            }
            whole += Duration::from_nanos(end.at.saturating_sub(begin.at));
        }
        exempt.as_secs_f64() / whole.as_secs_f64().max(f64::MIN_POSITIVE)
    }

    /// The losses that a lock of this key, asked for at `since`, may have been forgotten by when
    /// others find it free at `next`.
    pub(crate) fn forgetting<'a>(
        &'a self,
        key: &'a str,
        since: u64,
        next: u64,
    ) -> impl Iterator<Item = &'a Loss> {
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
    fn what_is_written_is_read_back() {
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
    fn the_time_that_is_exempt_is_counted_once() {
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
    fn it_concerns_what_was_granted_before_on_that_server() {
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
    fn it_is_noticed_by_the_next_renewal_unless_something_else_is_in_the_way() {
        let ends = |broken: &[Broken]| loss().ends("7", true, broken) / MILLI;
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
        // The one before, and the one that made the server forget.
        assert_eq!(ends(&broken("server", 10, 20)), 210 + 800 + 50);
        assert_eq!(ends(&broken("server", 200, 220)), 210 + 267 + 400 + 50);
        assert_eq!(loss().ends("7", false, &[]) / MILLI, 210 + 800 + 50);
    }
}
