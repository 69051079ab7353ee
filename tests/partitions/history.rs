//! Reads the output of the service's replicas, and reconstructs what each replica did.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

/// A wall-clock time, as the duration since the Unix epoch.
pub(crate) type Time = Duration;

/// The key of the lock that the service uses for leader election.
pub(crate) const LEADER: &str = "outbox";

pub(crate) fn now() -> Time {
    UNIX_EPOCH.elapsed().unwrap()
}

#[derive(Default)]
pub(crate) struct History {
    /// The times at which the provider charged each order.
    charges: BTreeMap<String, Vec<Time>>,
    payments: Vec<Payment>,
    pub(crate) sections: Vec<Section>,
}

/// A payment call that succeeded, either by charging the order or by returning an earlier result.
struct Payment {
    replica: usize,
    /// When the order was placed. No call for the order starts before this time.
    ordered: Time,
    returned: Time,
}

/// A critical section: a period during which one replica worked under a lock.
pub(crate) struct Section {
    pub(crate) key: String,
    pub(crate) replica: usize,
    pub(crate) time: Range<Time>,
    pub(crate) is_running: bool,
}

impl History {
    /// Adds the events in a replica's output. `killed` is the time at which the replica was killed,
    /// or `None` if it is still running.
    pub(crate) fn add(&mut self, replica: usize, output: &str, killed: Option<Time>) {
        // Skip an incomplete last line, because the replica may still be writing it.
        let (complete, _) = output.rsplit_once('\n').unwrap_or_default();

        let mut running = BTreeMap::new();
        for line in complete.lines() {
            let words: Vec<_> = line.split(' ').collect();
            let time = parse_time(words[0]);
            let subject = words[2].to_owned();

            match words[1] {
                "charge" => self.charges.entry(subject).or_default().push(time),
                "paid" => self.payments.push(Payment {
                    replica,
                    ordered: parse_time(&subject),
                    returned: time,
                }),
                "begin" => _ = running.insert(subject, time),
                _ => self.sections.push(Section {
                    time: running.remove(&subject).unwrap()..time,
                    key: subject,
                    replica,
                    is_running: false,
                }),
            }
        }

        for (key, begin) in running {
            self.sections.push(Section {
                key,
                replica,
                time: begin..killed.unwrap_or_else(now),
                is_running: killed.is_none(),
            });
        }
    }

    /// Returns the times of a replica's successful payments after `since`.
    pub(crate) fn payments(&self, replica: usize, since: Time) -> Vec<Time> {
        let payments = self.payments.iter();
        payments
            .filter(|payment| payment.replica == replica && payment.returned > since)
            .map(|payment| payment.returned)
            .collect()
    }

    /// Returns whether a replica has successfully paid an order that was placed after `since`.
    ///
    /// Only such a payment proves that the replica used the store after `since`. A retry of an
    /// older order can return a result that the replica is still trying to save.
    pub(crate) fn has_paid_new_order(&self, replica: usize, since: Time) -> bool {
        let mut payments = self.payments.iter();
        payments.any(|payment| payment.replica == replica && payment.ordered > since)
    }

    /// Returns the replicas that are acting as the leader.
    pub(crate) fn leaders(&self) -> Vec<usize> {
        let sections = self.sections.iter();
        sections
            .filter(|section| section.key == LEADER && section.is_running)
            .map(|section| section.replica)
            .collect()
    }

    /// Returns whether any replica started working under the lock `key` after `since`.
    pub(crate) fn has_begun(&self, key: &str, since: Time) -> bool {
        let mut sections = self.sections.iter();
        sections.any(|section| section.key == key && section.time.start > since)
    }

    /// Counts the orders that were charged more than once. Ignores any order that had already been
    /// charged by `since`.
    pub(crate) fn double_charges(&self, since: Time) -> usize {
        let is_double = |times: &&Vec<Time>| times.len() > 1 && times.iter().all(|it| *it > since);
        self.charges.values().filter(is_double).count()
    }

    /// Returns the length of each period after `since` in which two replicas worked under the same
    /// lock.
    pub(crate) fn overlaps(&self, since: Time) -> Vec<Duration> {
        let mut overlaps = Vec::new();
        for (index, one) in self.sections.iter().enumerate() {
            for other in self.sections[..index].iter().filter(|it| it.key == one.key) {
                let start = one.time.start.max(other.time.start).max(since);
                let end = one.time.end.min(other.time.end);
                overlaps.extend(end.checked_sub(start));
            }
        }
        overlaps
    }

    /// Returns the length of the longest gap in `period` during which no replica charged an order.
    ///
    /// This uses charges rather than successful payments, because only a charge proves that the
    /// store has just granted a lock. A payment can succeed during an outage: if the call loses its
    /// connection to the store, it still returns its result after the attempt to save it times out.
    pub(crate) fn longest_outage(&self, period: Range<Time>) -> Duration {
        let mut times: Vec<_> = self.charges.values().flatten().copied().collect();
        times.retain(|time| period.contains(time));
        times.extend([period.start, period.end]);
        times.sort();

        let gaps = times.windows(2).map(|pair| pair[1].saturating_sub(pair[0]));
        gaps.max().unwrap_or_default()
    }
}

fn parse_time(micros: &str) -> Time {
    Time::from_micros(micros.parse().unwrap())
}

#[test]
fn a_late_payment_of_an_old_order_does_not_count_as_a_new_order() {
    let mut history = History::default();
    history.add(0, "50 paid 10\n", None);
    history.add(1, "50 paid 30\n", None);

    let since = Time::from_micros(20);
    assert!(!history.has_paid_new_order(0, since));
    assert!(history.has_paid_new_order(1, since));
}

#[test]
fn overlapping_lock_holders_and_double_charges_are_detected() {
    let mut history = History::default();
    history.add(
        0,
        "10 begin a\n20 charge 7\n40 end a\n50 begin b\n",
        Some(Time::from_micros(60)),
    );
    history.add(
        1,
        "30 begin a\n35 charge 7\n36 charge 8\n45 end a\n70 begin b\n80 end",
        None,
    );

    assert_eq!(history.overlaps(Time::ZERO), [Duration::from_micros(10)]);
    assert_eq!(history.overlaps(Time::from_micros(41)), []);
    assert_eq!(history.double_charges(Time::ZERO), 1);
    assert_eq!(history.double_charges(Time::from_micros(21)), 0);
}

/// The times at which the payment calls return don't affect the measurement.
#[test]
fn an_outage_is_measured_as_the_time_between_charges() {
    let mut history = History::default();
    let output = "9 charge 7\n40 paid 7\n160 charge 8\n161 paid 8\n";
    history.add(0, output, None);

    let until = |end| history.longest_outage(Time::from_micros(10)..Time::from_micros(end));
    assert_eq!(until(170), Duration::from_micros(150));
    assert_eq!(until(500), Duration::from_micros(340));
}
