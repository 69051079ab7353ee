//! Decides whether a run has passed, and prints its summary.
//!
//! Finding no violations proves little if the run did very little, or if the checks put too many
//! anomalies down to injected faults. A run must therefore also reach a minimum level of activity,
//! and stay within limits on tolerated data losses, repeated side effects and slow releases. Other
//! tolerated anomalies are counted and printed, but have no limit.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::check::{Checked, Exempt};
use crate::client::ttl;
use crate::coverage::Coverage;
use crate::history::What;
use crate::settings::{Plant, Topology};

/// The outcome of one run on one topology.
pub(crate) struct Report {
    pub(crate) topology: Topology,
    pub(crate) seed: u64,
    /// The clients' `replica_acks`: how many replicas had to confirm a lock.
    pub(crate) acks: u32,
    pub(crate) has_clock_faults: bool,
    /// The number of injected faults.
    pub(crate) faults: usize,
    /// The number of requests that distlock sent. Only counted for stores whose slow responses are
    /// treated as stalls.
    pub(crate) requests: Option<u64>,
    /// The total time for which the machine stalled, as measured by the probe thread.
    pub(crate) stalled: Duration,
    /// Whether every failure can be blamed on the machine stalling. This covers violations,
    /// `timeouts`, and exceeding the limit on slow releases.
    pub(crate) stalls_explain_failures: bool,
    pub(crate) checked: Checked,
    /// Problems found at the end of the run that can't be blamed on a slow machine: errors reported
    /// by clients, client crashes, and entries left behind in the store.
    pub(crate) leftovers: Vec<String>,
    /// The end-of-run checks that timed out, because a lock was still held, a charge didn't finish,
    /// the job made no progress, or a client leaked tasks, threads, files or memory.
    pub(crate) timeouts: Vec<String>,
}

/// The result of a run, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    /// All guarantees held or, if a bug was deliberately planted, the checks detected it.
    Good,
    /// The run is inconclusive, because it had too little activity or too much of it was exempt
    /// from the checks.
    TooLittle,
    /// The run missed time limits while the machine was stalling. It must pass when repeated with a
    /// longer lease.
    TooSlow,
    /// A guarantee was violated, or the store received too many requests. If a bug was deliberately
    /// planted, this verdict means that the checks missed it.
    Broken,
}

/// The maximum fraction of charges that may be duplicated on topologies that never lose data.
/// There, a duplicate is only tolerated if the client was paused just before making the charge.
const MAX_REPEATED_WITHOUT_LOSS: f64 = 0.01;

/// The limit on the average number of requests per call. The count includes retries, renewals, the
/// scheduled job and the watcher's polling. Exceeding this limit fails the run even if there was a
/// stall, because the flood of requests may have caused the stall.
const MAX_REQUESTS_PER_CALL: u64 = 12;

impl Report {
    /// Returns the verdict. A deliberately planted bug only counts as detected if the checks report
    /// a violation that this bug can cause. An unrelated failure isn't enough.
    pub(crate) fn verdict(&self, plant: Option<Plant>) -> Verdict {
        let violations = &self.checked.violations;
        let is_found = |plant: Plant| {
            violations
                .iter()
                .any(|violation| plant.breaks().contains(&violation.promise))
        };
        let is_good = plant.map_or(self.has_no_failure(), is_found);
        let limit = self.max_exempt();
        // A limit of 0 means that no fault on this topology may lose a lock. Fail the run if the
        // checks allowed for a lost lock anyway, because a longer run wouldn't help.
        if limit == 0.0 && self.checked.exempt.is_above(limit) {
            return Verdict::Broken;
        }
        if plant.is_none() && self.has_too_many_requests() {
            return Verdict::Broken;
        }

        let is_explained =
            plant.is_none() && self.stalls_explain_failures && self.leftovers.is_empty();
        if !is_good || plant.is_none() && self.checked.has_too_many_slow_releases() {
            return if is_explained {
                Verdict::TooSlow
            } else {
                Verdict::Broken
            };
        }

        // Skip the coverage requirements. This planted bug hides the in-progress markers of
        // at-most-once calls, so the run can never cover the required case of an in-doubt key.
        if matches!(plant, Some(Plant::MarkNotRead)) {
            return Verdict::Good;
        }
        if self.missing().is_empty() {
            Verdict::Good
        } else {
            Verdict::TooLittle
        }
    }

    /// Returns whether the run had no violations, left nothing behind, and didn't time out.
    pub(crate) fn has_no_failure(&self) -> bool {
        self.checked.violations.is_empty() && self.leftovers.is_empty() && self.timeouts.is_empty()
    }

    /// Returns the reasons why the run doesn't pass, apart from `leftovers`.
    pub(crate) fn shortcomings(&self) -> Vec<String> {
        let checked = &self.checked;
        let mut reasons = Vec::new();
        if let Some(first) = checked.violations.first() {
            reasons.push(format!(
                "{} violations ({})",
                checked.violations.len(),
                first.what
            ));
        }
        if let Some(first) = self.timeouts.first() {
            reasons.push(format!(
                "{} timeouts in the end ({first})",
                self.timeouts.len()
            ));
        }
        if checked.has_too_many_slow_releases() {
            reasons.push(format!(
                "{} slow releases among {} locks",
                checked.slow, checked.seen
            ));
        }
        if self.has_too_many_requests() {
            reasons.push(format!(
                "more than {MAX_REQUESTS_PER_CALL} requests for each call"
            ));
        }
        let missing = self.missing();
        if !missing.is_empty() {
            reasons.push(format!("too little of: {}", missing.join(", ")));
        }
        reasons
    }

    /// Returns the coverage requirements that the run didn't meet.
    fn missing(&self) -> Vec<String> {
        let minimums = [
            ("holds during faults", self.holds_during_faults() >= 20),
            ("operations on registers", self.checked.operations >= 20),
            ("faults", self.faults >= 3),
            (
                "due times",
                self.checked.due_times > 0 || !self.topology.has_results(),
            ),
            ("locks seen in the store", self.checked.seen >= 20),
            (
                "time without a loss",
                !self.checked.exempt.is_above(self.max_exempt()),
            ),
            (
                "charges without a repeat",
                !self.checked.effects.is_above(self.max_repeated()),
            ),
        ];
        let unmet = minimums
            .into_iter()
            .filter(|(_, is_met)| !is_met)
            .map(|(what, _)| what);
        unmet
            .chain(self.coverage().missing())
            .map(str::to_owned)
            .collect()
    }

    /// Returns the maximum fraction of a run that may be exempt from the checks because of possible
    /// data loss. The limit applies separately to the run's duration and to its fencing token
    /// comparisons. It is 0 on topologies that must never lose a lock.
    fn max_exempt(&self) -> f64 {
        match self.topology {
            // A failover takes many seconds, and affects all keys.
            Topology::Sentinel => 0.6,
            Topology::Single | Topology::Bare => 0.5,
            // Each fault only affects the keys on one primary.
            Topology::Cluster => 0.4,
            // On these topologies, only a clock jump can make a lock expire early.
            Topology::Redlock | Topology::Postgres if self.has_clock_faults => 0.25,
            _ => 0.0,
        }
    }

    /// Returns the maximum fraction of charges that may be duplicated because of faults.
    fn max_repeated(&self) -> f64 {
        match self.topology {
            // A flush or a restart erases the records of all charges, and clients retry charges up
            // to two seconds old, so any of those may be duplicated.
            Topology::Single | Topology::Bare => 0.2,
            // Most losses are failovers, which lose only the writes within the replication lag.
            Topology::Sentinel | Topology::Cluster => 0.15,
            // A clock jump can only cause a repeated charge in a call with `recover`, and only
            // before the payment provider has made the first charge visible.
            Topology::Postgres if self.has_clock_faults => 0.05,
            _ => MAX_REPEATED_WITHOUT_LOSS,
        }
    }

    /// Returns what the run has skipped or tolerated, as lines that begin with `NOTE `.
    pub(crate) fn notes(&self) -> Vec<String> {
        let Exempt {
            time,
            pairs: (exempt, pairs),
        } = self.checked.exempt;
        let mut notes = vec![format!(
            "exempt from the check for two holders: {:.0} % of the time, {exempt} of {pairs} pairs of tokens (limit {:.0} %)",
            time * 100.0,
            self.max_exempt() * 100.0
        )];
        let (repeated, charged) = self.checked.effects.repeated;
        if repeated > 0 {
            notes.push(format!(
                "the clients repeated {repeated} of {charged} charges (limit {:.0} %)",
                self.max_repeated() * 100.0
            ));
        }
        let within_lag = self.checked.effects.within_lag;
        if within_lag > 0 {
            notes.push(format!(
                "a failover could excuse a repeat of {within_lag} of {charged} charges"
            ));
        }
        let excuses: Vec<_> = self
            .checked
            .excuses
            .0
            .iter()
            .map(|(excuse, count)| format!("{count} {excuse}"))
            .collect();
        if !excuses.is_empty() {
            notes.push(format!("excused: {}", excuses.join("; ")));
        }
        if !self.stalled.is_zero() {
            notes.push(format!(
                "the machine stalled for {:.1} s in all, with a lease of {:?}",
                self.stalled.as_secs_f64(),
                ttl()
            ));
        }
        if let Some(requests) = self.requests {
            notes.push(format!(
                "{requests} requests for {} calls (limit {})",
                self.calls(),
                self.max_requests()
            ));
        }
        if !self.has_clock_faults {
            notes.push("clock faults were left out".to_owned());
        }
        notes
            .iter()
            .map(|note| format!("NOTE {}: {note}", self.topology.name()))
            .collect()
    }

    /// Counts the lock holders that started before the last fault was over. Later holders weren't
    /// exposed to any fault.
    fn holds_during_faults(&self) -> usize {
        let last = self
            .checked
            .events
            .iter()
            .rfind(|event| matches!(event.what, What::Fault(_)));
        self.checked
            .holds
            .iter()
            .filter(|hold| last.is_none_or(|last| hold.from <= last.at))
            .count()
    }

    fn calls(&self) -> u64 {
        let events = self.checked.events.iter();
        events
            .filter(|event| matches!(event.what, What::Call(_)))
            .count() as u64
    }

    fn has_too_many_requests(&self) -> bool {
        self.requests.is_some_and(|sent| sent > self.max_requests())
    }

    fn max_requests(&self) -> u64 {
        MAX_REQUESTS_PER_CALL * self.calls()
    }

    fn coverage(&self) -> Coverage {
        Coverage::of(&self.checked.events, &self.checked.holds, self.topology)
    }

    /// Counts the calls by the first word of their outcome.
    fn ends(&self) -> BTreeMap<&str, usize> {
        let mut ends = BTreeMap::new();
        for event in &self.checked.events {
            if let What::Done(how) = &event.what {
                *ends
                    .entry(how.split(' ').next().unwrap_or_default())
                    .or_default() += 1;
            }
        }
        ends
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let checked = &self.checked;
        let calls = self.calls();
        let ends: Vec<_> = self
            .ends()
            .into_iter()
            .map(|(how, count)| format!("{how} {count}"))
            .collect();
        writeln!(
            f,
            "{} (seed {}, replica_acks {}): {} faults, {calls} calls: {}",
            self.topology.name(),
            self.seed,
            self.acks,
            self.faults,
            ends.join(", ")
        )?;
        write!(
            f,
            "  {} holds, {} steps, {} reads and writes of registers, {} looks at the server, {} losses, {} saved results",
            checked.holds.len(),
            checked.holds.iter().map(|hold| hold.steps).sum::<usize>(),
            checked.operations,
            checked.compared,
            checked.lost,
            checked.saved
        )?;
        write!(
            f,
            "\n  {} locks seen in the store, {} of them excused as slow",
            checked.seen, checked.slow
        )?;
        write!(
            f,
            "\n  {} due times, {} keys with an effect of an at-most-once call",
            checked.due_times, checked.effects.keys
        )?;
        for (excuse, keys) in &checked.effects.excused {
            let keys: Vec<_> = keys.iter().map(String::as_str).collect();
            write!(
                f,
                "\n    {} repeats excused by {excuse}: {}",
                keys.len(),
                keys.join(" ")
            )?;
        }
        write!(f, "\n  {}", self.coverage())?;
        for reason in self.shortcomings() {
            write!(f, "\n  NOT PASSED: {reason}")?;
        }
        for leftover in self.leftovers.iter().chain(&self.timeouts) {
            write!(f, "\n  IN THE END: {leftover}")?;
        }
        for note in self.notes() {
            write!(f, "\n{note}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::check;

    fn verdict(journal: &str, holders: &str, leftovers: &[&str], plant: Option<Plant>) -> Verdict {
        let leftovers = leftovers.iter().map(|what| (*what).to_owned()).collect();
        let checked = check(journal, holders);
        Report {
            topology: Topology::Single,
            seed: 1,
            acks: 0,
            has_clock_faults: true,
            faults: 3,
            requests: None,
            stalled: Duration::ZERO,
            timeouts: Vec::new(),
            stalls_explain_failures: false,
            checked,
            leftovers,
        }
        .verdict(plant)
    }

    #[test]
    fn a_run_with_too_little_activity_is_inconclusive_unless_it_found_a_failure() {
        assert_eq!(verdict("", "", &[], None), Verdict::TooLittle);
        assert_eq!(
            verdict("5 0.1 late x:1 7000000\n", "", &[], None),
            Verdict::Broken
        );
        assert_eq!(verdict("", "", &["a key"], None), Verdict::Broken);
        assert!(Verdict::Broken > Verdict::TooLittle && Verdict::TooLittle > Verdict::Good);
    }

    /// Builds a report that meets all the coverage requirements, except those that depend on the
    /// number of locks. It contains `needed` locks that are seen in the store right after their
    /// call. It also contains `slow` locks that two snapshots still show about 600 ms after their
    /// call.
    fn with_locks(needed: usize, slow: usize) -> Report {
        let mut journal = [
            "1 7.1 call Tried 1",
            "2 7.1 done dropped",
            "3 7.2 call Blocking 2",
            "4 7.2 grant a 1",
            "4 7.2 count n",
            "5 7.2 counted 1",
        ]
        .map(str::to_owned)
        .to_vec();
        for (at, locks) in [
            (10, 0..needed),
            (600_000_000, needed..needed + slow),
            (610_000_000, needed..needed + slow),
        ] {
            journal.push(format!("{at} - looked {at}"));
            journal.extend(locks.map(|token| {
                format!("{at} 7 slow {token} 2\n{at} - stands x:1 {token} client-7 {at}")
            }));
        }
        let holders: Vec<_> = (0..20)
            .map(|key| format!("1 start 7.1/{key} x {key}"))
            .collect();
        let checked = Checked {
            operations: 20,
            ..check(&journal.join("\n"), &holders.join("\n"))
        };
        Report {
            topology: Topology::Redlock,
            seed: 1,
            acks: 0,
            has_clock_faults: true,
            faults: 3,
            requests: None,
            stalled: Duration::ZERO,
            timeouts: Vec::new(),
            stalls_explain_failures: false,
            checked,
            leftovers: Vec::new(),
        }
    }

    #[test]
    fn a_run_fails_if_more_than_one_percent_of_its_locks_are_released_slowly() {
        assert_eq!(with_locks(99, 1).verdict(None), Verdict::Good);
        assert_eq!(with_locks(98, 2).verdict(None), Verdict::Broken);
        let stalled = Report {
            stalls_explain_failures: true,
            ..with_locks(98, 2)
        };
        assert_eq!(stalled.verdict(None), Verdict::TooSlow);
        assert!(
            with_locks(98, 2)
                .to_string()
                .contains("100 locks seen in the store, 2 of them excused")
        );
    }

    #[test]
    fn a_run_is_reported_as_too_slow_if_a_machine_stall_explains_its_violations() {
        let mut report = Report {
            stalls_explain_failures: true,
            ..with_locks(100, 0)
        };
        report.checked.violations = check("5 0.1 late x:1 7000000\n", "").violations;
        assert_eq!(report.verdict(None), Verdict::TooSlow);
        assert!(report.shortcomings()[0].starts_with("1 violations (0.1 has done something"));
        report.leftovers.push("a key".to_owned());
        assert_eq!(report.verdict(None), Verdict::Broken);
    }

    #[test]
    fn a_run_that_sends_too_many_requests_fails_even_if_the_machine_stalled() {
        let with_requests = |requests| Report {
            requests: Some(requests),
            stalls_explain_failures: true,
            ..with_locks(100, 0)
        };
        let limit = 2 * MAX_REQUESTS_PER_CALL;
        assert_eq!(with_requests(limit).verdict(None), Verdict::Good);
        assert_eq!(with_requests(limit + 1).verdict(None), Verdict::Broken);
    }

    #[test]
    fn an_end_of_run_timeout_is_a_failure_unless_a_stall_explains_it() {
        let report = Report {
            timeouts: vec!["a task".to_owned()],
            ..with_locks(100, 0)
        };
        assert_eq!(report.verdict(None), Verdict::Broken);
        assert_eq!(
            Report {
                stalls_explain_failures: true,
                ..report
            }
            .verdict(None),
            Verdict::TooSlow
        );
    }

    #[test]
    fn the_report_of_a_passing_run_lists_the_anomalies_that_were_tolerated() {
        assert!(
            with_locks(99, 1)
                .to_string()
                .contains("\nNOTE redlock: excused: 1 leftover locks with a slow release")
        );
    }

    #[test]
    fn redlock_runs_tolerate_lost_locks_only_if_clock_faults_are_enabled() {
        let verdict = |time, has_clock_faults| {
            let mut report = Report {
                has_clock_faults,
                ..with_locks(100, 0)
            };
            report.checked.exempt.time = time;
            report.verdict(None)
        };
        assert_eq!(
            [verdict(0.2, true), verdict(0.3, true)],
            [Verdict::Good, Verdict::TooLittle]
        );
        assert_eq!(
            [verdict(0.0, false), verdict(0.01, false)],
            [Verdict::Good, Verdict::Broken]
        );
    }

    #[test]
    fn each_topology_limits_the_percentage_of_duplicate_side_effects() {
        for (topology, limit) in [
            (Topology::Single, 20),
            (Topology::Sentinel, 15),
            (Topology::Cluster, 15),
            (Topology::Postgres, 5),
            (Topology::Etcd, 1),
        ] {
            let is_too_many = |repeated| {
                let mut report = Report {
                    topology,
                    ..with_locks(100, 0)
                };
                report.checked.effects.repeated = (repeated, 100);
                let missing = report.missing();
                missing
                    .iter()
                    .any(|what| what == "charges without a repeat")
            };
            assert!(
                !is_too_many(limit) && is_too_many(limit + 1),
                "{topology:?}"
            );
        }
    }

    #[test]
    fn locks_acquired_after_the_last_fault_do_not_count_towards_coverage() {
        let mut report = with_locks(100, 0);
        report
            .checked
            .events
            .splice(..0, crate::history::read("0 - fault no more"));
        assert_eq!(report.verdict(None), Verdict::TooLittle);
    }

    #[test]
    fn a_run_is_inconclusive_if_no_locks_were_seen_in_the_store() {
        assert_eq!(with_locks(0, 0).verdict(None), Verdict::TooLittle);
    }

    #[test]
    fn an_unrelated_violation_does_not_count_as_detecting_a_planted_bug() {
        let two = "1 start 0.1/1 x k\n2 start 1.1/1 x k\n3 step 0.1/1 x k\n";
        let plant = Some(Plant::ShortLease);
        // The planted bug is detected, but the run has too little activity to be conclusive.
        assert_eq!(verdict("", two, &[], plant), Verdict::TooLittle);
        assert_eq!(
            verdict("5 0.1 late x:1 7000000\n", "", &["a key"], plant),
            Verdict::Broken
        );
    }
}
