//! Counts the servers' replies. This module doesn't read the clock or do any I/O.
//!
//! A quorum is more than half of all configured servers. Each server votes yes, votes no, or fails.
//! A failure counts toward neither side, because the request may have run. This leads to two
//! different tests:
//!
//! - [`Votes::verdict`] is `No` as soon as refusals and failures together rule out a quorum. An
//!   acquisition stops at that point.
//! - [`Votes::is_decided`] ignores failures. A renewal or release therefore reports a lock as lost
//!   only if enough servers have said so, and reports an error otherwise.

use std::collections::BTreeSet;
use std::fmt;

use crate::FencingToken;
use crate::builtin::Result;
use crate::builtin::wait::waiters::AcquireReply;
use crate::store::{Acquired, Cause, Refusal, StoreError};

/// The state of a vote: `Yes` once a quorum has voted yes, `No` once a quorum is impossible, and
/// `Open` until then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Open,
    Yes,
    No,
}

/// The replies of the servers to one request.
#[derive(Default)]
pub(super) struct Votes {
    /// The total number of servers.
    nodes: usize,
    yes: usize,
    no: usize,
    /// The servers on which the key holds something other than a lock. Each counts as a no.
    foreign: Vec<(usize, StoreError)>,
    /// The servers that failed.
    failed: Vec<(usize, StoreError)>,
}

impl Votes {
    pub(super) fn new(nodes: usize) -> Votes {
        Votes {
            nodes,
            ..Votes::default()
        }
    }

    fn quorum(&self) -> usize {
        self.nodes / 2 + 1
    }

    /// Counts the reply of the server with the index `node`.
    pub(super) fn add(&mut self, node: usize, answer: Result<bool>) {
        match answer {
            Ok(true) => self.yes += 1,
            Ok(false) => self.no += 1,
            Err(error) if error.is_foreign() => self.foreign.push((node, error)),
            Err(error) => self.failed.push((node, error)),
        }
    }

    fn against(&self) -> usize {
        self.no + self.foreign.len()
    }

    /// Returns `true` if losing the votes of this many servers makes a quorum impossible.
    fn blocks_quorum(&self, nodes: usize) -> bool {
        nodes > self.nodes - self.quorum()
    }

    /// Records a failure for a server that was skipped because it is disconnected or unresponsive.
    pub(super) fn not_asked(&mut self, node: usize) {
        self.failed.push((
            node,
            StoreError::transient("the server is not connected or has not responded recently"),
        ));
    }

    /// Returns whether a quorum has voted yes, or still can. Failures are treated as votes against.
    pub(super) fn verdict(&self) -> Verdict {
        if self.yes >= self.quorum() {
            Verdict::Yes
        } else if self.blocks_quorum(self.against() + self.failed.len()) {
            Verdict::No
        } else {
            Verdict::Open
        }
    }

    /// Returns `true` if a quorum voted yes, or if enough servers voted no to make that impossible.
    /// Failures are ignored.
    pub(super) fn is_decided(&self) -> bool {
        self.yes >= self.quorum() || self.blocks_quorum(self.against())
    }

    /// Returns the decision, or an error if there is none.
    pub(super) fn outcome(self, nodes: &[impl fmt::Debug]) -> Result<bool> {
        if self.is_decided() {
            Ok(self.yes >= self.quorum())
        } else {
            Err(self.unanswered(nodes))
        }
    }

    /// Returns the error for a request that didn't reach a quorum, with each server's reason.
    ///
    /// The error is permanent only if enough servers have a permanent problem to rule out a quorum.
    /// A permanent problem is a permanent error, or a key that holds something other than a lock.
    pub(super) fn unanswered(&self, nodes: &[impl fmt::Debug]) -> StoreError {
        let mut reasons = Vec::new();
        if self.no > 0 {
            reasons.push(format!("{} rejected the request", self.no));
        }

        let name = |node: usize| nodes.get(node).map_or_default(|node| format!("{node:?}"));
        for (node, found) in &self.foreign {
            reasons.push(format!("{}: the key holds {found}", name(*node)));
        }
        for (node, error) in &self.failed {
            reasons.push(format!("{}: {error}", name(*node)));
        }

        let text = format!(
            "failed to reach a Redlock quorum ({} servers, {} required): {}",
            self.nodes,
            self.quorum(),
            reasons.join("; ")
        );

        let permanent = self
            .failed
            .iter()
            .filter(|(_, error)| !error.is_transient())
            .count();
        if self.blocks_quorum(permanent + self.foreign.len()) {
            let may_have_run = self.failed.iter().any(|(_, error)| error.may_have_run());
            StoreError::permanent(text).because(may_have_run.then_some(Cause::UnknownOutcome))
        } else {
            StoreError::unanswered(text)
        }
    }
}

/// The replies of the servers to an acquisition.
pub(super) struct AcquireVotes {
    pub(super) count: Votes,
    /// The fencing tokens that servers have issued.
    pub(super) minted: BTreeSet<FencingToken>,
    /// The refusal with the shortest remaining ttl.
    refusal: Option<Refusal>,
}

impl AcquireVotes {
    pub(super) fn new(count: Votes) -> AcquireVotes {
        AcquireVotes {
            count,
            minted: BTreeSet::new(),
            refusal: None,
        }
    }

    /// Counts the reply of the server with the index `node`.
    pub(super) fn add(&mut self, node: usize, answer: Result<AcquireReply>) {
        let answer = match answer {
            Ok(AcquireReply::Granted(grant)) => {
                if let Some(token) = grant.fencing_token {
                    self.minted.insert(token);
                }
                Ok(true)
            }
            Ok(AcquireReply::Refused { refusal, .. }) => {
                // The servers may report different holders. Keep the shortest lease, which is a
                // safe estimate of when the lock may be free.
                if self
                    .refusal
                    .as_ref()
                    .is_none_or(|known| refusal.remaining < known.remaining)
                {
                    self.refusal = Some(refusal);
                }
                Ok(false)
            }
            // This doesn't happen: `check` rejects idempotent calls.
            Ok(AcquireReply::Done(_)) => Ok(false),
            Err(error) => Err(error),
        };

        self.count.add(node, answer);
    }

    /// Returns `true` if it is worth trying the servers that were skipped for being disconnected or
    /// unresponsive. Once any server refuses the lock, it is better to roll back quickly so that
    /// the competing caller can win.
    pub(super) fn wants_more(&self) -> bool {
        self.count.verdict() == Verdict::Open && self.count.no == 0
    }

    /// Returns the outcome of a failed acquisition, which is normally a refusal.
    ///
    /// Returns an error if no server refused the lock, or if so many servers failed that a quorum
    /// was impossible anyway. If the key holds something other than a lock on enough servers to
    /// rule out a quorum, returns the error from one of those servers.
    pub(super) fn refusal(mut self, nodes: &[impl fmt::Debug]) -> Result<Acquired> {
        if self.count.blocks_quorum(self.count.foreign.len())
            && let Some((_, foreign)) = self.count.foreign.pop()
        {
            return Err(foreign);
        }

        let failed_too_many = self.count.blocks_quorum(self.count.failed.len());
        match self.refusal {
            Some(refusal) if !failed_too_many => Ok(Acquired::Refused(refusal)),
            _ => Err(self.count.unanswered(nodes)),
        }
    }
}

/// The votes for each lock of a request for several locks.
pub(super) struct Tally {
    /// The votes by lock. `None` once the lock is decided.
    counts: Vec<Option<Votes>>,
}

impl Tally {
    pub(super) fn new(locks: usize, servers: usize) -> Tally {
        Tally {
            counts: (0..locks).map(|_| Some(Votes::new(servers))).collect(),
        }
    }

    /// Counts a server's replies, one for each lock. Returns the index and the decision of each
    /// lock that these replies decide.
    pub(super) fn add(&mut self, node: usize, answers: Vec<Result<bool>>) -> Vec<(usize, bool)> {
        let mut decided = Vec::new();
        for (index, (slot, answer)) in self.counts.iter_mut().zip(answers).enumerate() {
            let Some(count) = slot else { continue };
            count.add(node, answer);
            if count.is_decided() {
                decided.push((index, count.verdict() == Verdict::Yes));
                *slot = None;
            }
        }
        decided
    }

    /// Returns `true` if all locks are decided.
    pub(super) fn is_over(&self) -> bool {
        self.counts.iter().all(Option::is_none)
    }

    /// Returns the index and the error of each undecided lock.
    pub(super) fn rest(
        self,
        nodes: &[impl fmt::Debug],
    ) -> impl Iterator<Item = (usize, StoreError)> {
        let counts = self.counts.into_iter().enumerate();
        counts.filter_map(|(index, count)| Some((index, count?.unanswered(nodes))))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{AcquireVotes, Tally, Verdict, Votes};
    use crate::builtin::wait::waiters::AcquireReply;
    use crate::store::{Acquired, Refusal, StoreError};

    fn count(nodes: usize, answers: &str) -> Votes {
        let mut count = Votes::new(nodes);
        for (node, answer) in answers.chars().enumerate() {
            count.add(
                node,
                match answer {
                    'y' => Ok(true),
                    'n' => Ok(false),
                    _ => Err(StoreError::unanswered("late")),
                },
            );
        }
        count
    }

    #[test]
    fn a_majority_of_all_nodes_decides() {
        let table = [
            (3, "", Verdict::Open, false),
            (3, "yy", Verdict::Yes, true),
            (3, "yn", Verdict::Open, false),
            (3, "nn", Verdict::No, true),
            (3, "ny?", Verdict::No, false),
            (5, "yy??", Verdict::Open, false),
            (5, "yy???", Verdict::No, false),
            (5, "yyy", Verdict::Yes, true),
            (5, "nn?", Verdict::No, false),
            (5, "nnn", Verdict::No, true),
        ];
        for (nodes, answers, verdict, decided) in table {
            let count = count(nodes, answers);
            assert_eq!(
                (count.verdict(), count.is_decided()),
                (verdict, decided),
                "{answers} of {nodes}"
            );
        }
    }

    #[test]
    fn an_error_is_permanent_only_if_permanent_failures_rule_out_a_majority() {
        let table = [
            ("l??", true),
            ("ll?", true),
            ("lll", false),
            ("nnl?", true),
            ("nfl", true),
            ("ffl", false),
        ];
        for (answers, transient) in table {
            let mut count = Votes::new(5);
            for (node, answer) in answers.chars().enumerate() {
                count.add(
                    node,
                    match answer {
                        'n' => Ok(false),
                        'l' => Err(StoreError::permanent("no right")),
                        'f' => Err(StoreError::foreign("a list")),
                        _ => Err(StoreError::unanswered("late")),
                    },
                );
            }
            let error = count.unanswered(&[0; 5]);
            assert_eq!(error.is_transient(), transient, "{answers}: {error}");
            assert_eq!(
                error.to_string().contains("rejected the request"),
                answers.contains('n'),
                "{answers}: {error}"
            );
        }
    }

    #[test]
    fn a_refusal_reports_the_answer_of_a_single_server() {
        let refusal = |index, holder: &str, remaining| Refusal {
            index,
            ..Refusal::by(holder, Duration::from_secs(remaining))
        };
        let held = |refusal| {
            Ok(AcquireReply::Refused {
                refusal,
                ahead: None,
            })
        };
        let mut votes = AcquireVotes::new(Votes::new(3));
        votes.add(0, held(refusal(1, "b", 50)));
        votes.add(1, held(refusal(0, "a", 10)));
        assert_eq!(
            votes.refusal(&[0; 3]).unwrap(),
            Acquired::Refused(refusal(0, "a", 10))
        );
        let mut votes = AcquireVotes::new(Votes::new(3));
        votes.add(0, Err(StoreError::foreign("a list")));
        votes.add(1, held(refusal(0, "a", 10)));
        assert!(
            votes.refusal(&[0; 3]).is_ok(),
            "one server with something else leaves two"
        );
        let mut votes = AcquireVotes::new(Votes::new(3));
        votes.add(0, Err(StoreError::foreign("a list")));
        votes.add(1, Err(StoreError::foreign("a list").at(1)));
        let refused = votes.refusal(&[0; 3]).unwrap_err();
        assert!(refused.index() == 1 && refused.is_foreign());
    }

    #[test]
    fn each_lock_is_decided_as_soon_as_a_majority_agrees() {
        let mut tally = Tally::new(2, 3);
        assert_eq!(tally.add(0, vec![Ok(true), Ok(false)]), []);
        assert_eq!(tally.add(1, vec![Ok(true), Ok(true)]), [(0, true)]);
        assert!(!tally.is_over());
        let rest: Vec<_> = tally
            .rest(&[0; 3])
            .map(|(index, error)| (index, error.is_unanswered()))
            .collect();
        assert_eq!(rest, [(1, true)]);
    }
}
