//! Collects the faults from a run, so that the checks can look up whether a fault explains what
//! they found.

use std::time::Duration;

use super::{Ahead, Broken, Loss, Stall};
use crate::client::calls::KEYS;
use crate::history::{Event, What};
use crate::timestamp::Timestamp;

/// All the faults that occurred during a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failed {
    pub(crate) losses: Vec<Loss>,
    pub(crate) broken: Vec<Broken>,
    pub(crate) ahead: Vec<Ahead>,
    /// The stalls in chronological order. They don't overlap.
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

    /// Returns whether a fault could have delayed `client` between `from` and `to`. This includes
    /// the recovery period after each fault.
    pub(crate) fn may_delay(&self, client: &str, from: Timestamp, to: Timestamp) -> bool {
        self.broken
            .iter()
            .any(|broken| broken.hits(client) && broken.from <= to && from <= broken.recovered_at())
    }

    /// Returns the total time for which the machine stalled between `from` and `to`.
    pub(crate) fn stalled(&self, from: Timestamp, to: Timestamp) -> Duration {
        self.stalls.iter().map(|stall| stall.within(from, to)).sum()
    }

    /// Returns `from + limit`, extended by any time for which the machine stalled in between.
    pub(crate) fn deadline(&self, from: Timestamp, limit: Duration) -> Timestamp {
        let mut deadline = from.saturating_add(limit);
        for stall in &self.stalls {
            if stall.from < deadline {
                deadline = deadline.saturating_add(stall.within(from, Timestamp::MAX));
            }
        }
        deadline
    }

    /// Returns `to - limit`, moved earlier by any time for which the machine stalled in between.
    pub(crate) fn before(&self, to: Timestamp, limit: Duration) -> Timestamp {
        let mut start = to.saturating_sub(limit);
        for stall in self.stalls.iter().rev() {
            if stall.to > start {
                start = start.saturating_sub(stall.within(Timestamp::ZERO, to));
            }
        }
        start
    }

    /// Returns the fraction of the run during which mutual exclusion wasn't checked because the
    /// store may have lost a lock. The result is averaged over the `x:`, `rw:` and `p:` keys.
    ///
    /// Each loss is counted from [`Loss::from`] until [`Loss::ends`], assuming that the lock is
    /// being renewed. Overlapping periods are counted once, and extra delays from faults in
    /// individual clients are ignored. The run is measured from the first event to the last `fault`
    /// line.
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
                exempt += to.saturating_duration_since(loss.from.max(last));
                last = last.max(to);
            }
            whole += end.at.saturating_duration_since(begin.at);
        }
        exempt.as_secs_f64() / whole.as_secs_f64().max(f64::MIN_POSITIVE)
    }

    /// Returns the data losses that could have erased an entry for `key`, given that a client
    /// requested the entry at `since` and it was found to be missing at `next`.
    pub(crate) fn losses_between<'a>(
        &'a self,
        key: &'a str,
        since: Timestamp,
        next: Timestamp,
    ) -> impl Iterator<Item = &'a Loss> {
        // Exclude losses that ended before the entry was requested, or began after it was found to
        // be missing.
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

    fn loss() -> Loss {
        Loss {
            why: "flush".to_owned(),
            from: Timestamp::from_millis(200),
            to: Timestamp::from_millis(210),
            back: Timestamp::from_millis(210),
            keys: Vec::new(),
        }
    }

    #[test]
    fn faults_written_to_the_journal_are_read_back_unchanged() {
        let loss = Loss {
            keys: vec!["x:1".to_owned(), "p:2".to_owned()],
            ..loss()
        };
        let broken = Broken {
            who: "7".to_owned(),
            from: Timestamp::from_nanos(1),
            to: Timestamp::from_nanos(9),
        };
        let ahead = Ahead {
            from: Timestamp::from_nanos(3),
            to: Timestamp::from_nanos(4),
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

    /// Checks the calculation of how much of a run is exempt from the checks because of data loss.
    #[test]
    fn overlapping_data_losses_are_not_counted_twice() {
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
    fn data_loss_does_not_affect_other_keys_or_locks_acquired_afterwards() {
        let failed = |keys: &[&str]| {
            let keys = keys.iter().map(|key| (*key).to_owned()).collect();
            Failed {
                losses: vec![Loss { keys, ..loss() }],
                ..Failed::default()
            }
        };
        let is_forgotten = |failed: Failed, since, next| {
            failed
                .losses_between(
                    "k",
                    Timestamp::from_millis(since),
                    Timestamp::from_millis(next),
                )
                .count()
                > 0
        };
        assert!(is_forgotten(failed(&[]), 190, 200) && is_forgotten(failed(&["j", "k"]), 190, 200));
        assert!(!is_forgotten(failed(&["j"]), 190, 200));
        assert!(!is_forgotten(failed(&[]), 210, 300) && !is_forgotten(failed(&[]), 100, 199));
    }

    /// A charge is stored in two hash slots, one for its key and one for its in-progress marker.
    /// The slot numbers come from `CLUSTER KEYSLOT`.
    #[test]
    fn data_loss_on_a_cluster_node_affects_only_at_most_once_keys_in_its_hash_slots() {
        let concerns = |slots: &str| {
            let keys = vec!["x:1".to_owned(), slots.to_owned()];
            Loss { keys, ..loss() }.concerns("charge:1")
        };
        assert!(concerns("4751") && concerns("13303") && concerns("0-16383"));
        assert!(!concerns("0-100"));
    }

    /// If another fault delays the renewal, the holder is allowed to continue until its lease
    /// expires.
    #[test]
    fn a_holder_must_notice_a_lost_lock_at_its_next_renewal() {
        let ends = |broken: &[Broken]| {
            let failed = Failed {
                broken: broken.to_vec(),
                ..Failed::default()
            };
            loss().ends("7", true, &failed)
        };
        let broken = |who: &str, from: u64, to: u64| {
            [Broken {
                who: who.to_owned(),
                from: Timestamp::from_millis(from),
                to: Timestamp::from_millis(to),
            }]
        };
        assert_eq!(ends(&[]), Timestamp::from_millis(210 + 267 + 400 + 50));
        assert_eq!(
            ends(&broken("8", 300, 400)),
            Timestamp::from_millis(210 + 267 + 400 + 50)
        );
        assert_eq!(
            ends(&broken("7", 300, 400)),
            Timestamp::from_millis(210 + 800 + 50)
        );
        // An earlier server fault extends the time to notice the lost lock, but the fault that
        // caused the data loss doesn't.
        assert_eq!(
            ends(&broken("server", 10, 20)),
            Timestamp::from_millis(210 + 800 + 50)
        );
        assert_eq!(
            ends(&broken("server", 200, 220)),
            Timestamp::from_millis(210 + 267 + 400 + 50)
        );
        let unrenewed = loss().ends("7", false, &Failed::default());
        assert_eq!(unrenewed, Timestamp::from_millis(210 + 800 + 50));
    }

    #[test]
    fn time_limits_are_paused_while_the_machine_stalls() {
        let failed = Failed::of(&read("20 - stall 10 20\n70 - stall 40 70\n"));
        let (at, nanos) = (Timestamp::from_nanos, Duration::from_nanos);
        let deadlines = [(0, 10), (0, 11), (15, 10), (0, 31), (70, 5)];
        assert_eq!(
            deadlines.map(|(from, limit)| failed.deadline(at(from), nanos(limit)).as_nanos()),
            [10, 21, 30, 71, 75]
        );
        let starts = [(80, 10), (80, 11), (50, 10), (80, 31), (10, 5)];
        assert_eq!(
            starts.map(|(to, limit)| failed.before(at(to), nanos(limit)).as_nanos()),
            [70, 39, 30, 9, 5]
        );
        assert_eq!(failed.stalled(at(15), at(50)), nanos(15));
    }

    #[test]
    fn a_machine_stall_extends_the_deadline_for_noticing_a_lost_lock_up_to_lease_expiry() {
        let ends = |millis: u64| {
            let line = format!(
                "1 - stall {} {}\n",
                Timestamp::from_millis(300),
                Timestamp::from_millis(300 + millis)
            );
            loss().ends("7", true, &Failed::of(&read(&line)))
        };
        assert_eq!(ends(60), Timestamp::from_millis(210 + 267 + 400 + 50 + 60));
        assert_eq!(ends(5_000), Timestamp::from_millis(210 + 800 + 50));
    }
}
