//! Decides which of the servers named by the sentinels is the primary. This module doesn't read the
//! clock or do any I/O.
//!
//! Neither the sentinels nor the servers can be trusted on their own. An old primary that comes
//! back reports the role `master` for a few seconds, and a sentinel that missed the failover still
//! names it. However, each failover raises the service's epoch, so the highest epoch identifies the
//! latest primary even if only one sentinel reports it.
//!
//! # Data
//!
//! The election holds a [`Vote`] for each sentinel, and a [`Candidate`] for each server that a vote
//! names. A candidate has its [`Support`] and the result of its [`RoleCheck`].
//!
//! # Rules
//!
//! 1. A candidate can't win until every sentinel has voted and every higher-ranked candidate has
//!    reported its role. This rule no longer applies once the search stops waiting for replies.
//! 2. Candidates are ranked by epoch, then by number of votes, then by the order of the sentinels.
//! 3. The winner is the best candidate that reports being a primary and passes rules 4 and 5.
//! 4. If a candidate with a higher epoch was passed over, the winner needs votes from a majority of
//!    all sentinels.
//! 5. If the [`Predecessor`] has a higher epoch, the winner also needs that majority, and the votes
//!    must be newer than the predecessor.
//!
//! Rules 4 and 5 stop a stale minority from reviving an old primary. A majority is allowed to lower
//! the epoch, because epochs restart when the sentinels are set up from scratch.

use std::cmp::Reverse;

use crate::base::erased::sort_by_key;
use crate::builtin::Result;
use crate::builtin::net::url::Host;
use crate::store::StoreError;

/// A sentinel's reply.
#[derive(Clone)]
pub(super) enum Vote {
    /// The primary, and the epoch of the failover that promoted it. A later failover has a higher
    /// epoch.
    For(Host, u64),
    /// The sentinel doesn't monitor the service.
    Unknown,
    Failed(StoreError),
}

/// The result of asking a candidate for its role.
enum RoleCheck<C> {
    Pending,
    /// The server confirmed over this connection that it is a primary.
    Primary(C),
    /// The server is unreachable or isn't a primary.
    Rejected(StoreError),
}

/// The state of one election. `C` is the type of a connection.
pub(super) struct PrimaryElection<C> {
    /// The vote of each sentinel. `None` until the sentinel has replied.
    votes: Vec<Option<Vote>>,
    servers: Vec<Candidate<C>>,
}

/// A server that at least one sentinel reports as the primary.
struct Candidate<C> {
    address: Host,
    support: Support,
    role: RoleCheck<C>,
}

/// The winner of the previous search.
pub(super) struct Predecessor {
    pub(super) epoch: u64,
    /// Whether this primary was found before the current search began. If not, the current search's
    /// votes might already be out of date.
    pub(super) is_older: bool,
}

/// The rank of a candidate. The fields compare in this order, and greater is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Support {
    /// The highest epoch among the candidate's votes.
    epoch: u64,
    votes: usize,
    /// The lowest index among the sentinels that name the candidate.
    first: Reverse<usize>,
}

impl<C: Clone> PrimaryElection<C> {
    pub(super) fn new(sentinels: usize) -> PrimaryElection<C> {
        PrimaryElection {
            votes: vec![None; sentinels],
            servers: Vec::new(),
        }
    }

    /// Counts the vote of a sentinel. Returns the address of a new candidate, whose role the caller
    /// has to query.
    pub(super) fn vote(&mut self, sentinel: usize, vote: Vote) -> Option<Host> {
        *self.votes.get_mut(sentinel)? = Some(vote.clone());
        let Vote::For(address, epoch) = vote else {
            return None;
        };

        let first = Reverse(sentinel);
        if let Some(Candidate { support, .. }) = self
            .servers
            .iter_mut()
            .find(|server| server.address == address)
        {
            support.epoch = support.epoch.max(epoch);
            support.votes += 1;
            support.first = support.first.max(first);
            return None;
        }

        self.servers.push(Candidate {
            address: address.clone(),
            support: Support {
                epoch,
                votes: 1,
                first,
            },
            role: RoleCheck::Pending,
        });
        Some(address)
    }

    /// Records the result of asking a candidate for its role.
    pub(super) fn set_role(&mut self, address: &Host, outcome: Result<C>) {
        if let Some(server) = self
            .servers
            .iter_mut()
            .find(|server| server.address == *address)
        {
            server.role = outcome.map_or_else(RoleCheck::Rejected, RoleCheck::Primary);
        }
    }

    /// Returns how many sentinels name the server at `address`.
    pub(super) fn votes_for(&self, address: &Host) -> usize {
        let candidate = self.servers.iter().find(|it| it.address == *address);
        candidate.map_or(0, |candidate| candidate.support.votes)
    }

    /// Returns `true` if any candidate has confirmed that it is a primary.
    pub(super) fn has_primary(&self) -> bool {
        self.servers
            .iter()
            .any(|server| matches!(&server.role, RoleCheck::Primary(_)))
    }

    /// Returns the winner's address, epoch and connection, or `None` if there is no winner yet. If
    /// `is_over` is set, decides without waiting for the missing replies.
    pub(super) fn winner(
        &self,
        before: Option<&Predecessor>,
        is_over: bool,
    ) -> Option<(Host, u64, C)> {
        if !is_over && self.votes.iter().any(Option::is_none) {
            return None;
        }

        let mut order: Vec<_> = self.servers.iter().collect();
        sort_by_key(&mut order, |server| Reverse(server.support));

        // The highest epoch among the candidates that were passed over.
        let mut latest = 0;
        for Candidate {
            address,
            support,
            role,
        } in order
        {
            match role {
                RoleCheck::Pending if !is_over => return None,
                RoleCheck::Primary(connection) if self.is_eligible(*support, latest, before) => {
                    return Some((address.clone(), support.epoch, connection.clone()));
                }
                _ => latest = latest.max(support.epoch),
            }
        }

        None
    }

    /// Returns whether a candidate is allowed to win, under rules 4 and 5 in the module docs. These
    /// rules stop a minority of outdated sentinels from bringing back an old primary.
    fn is_eligible(&self, support: Support, latest: u64, before: Option<&Predecessor>) -> bool {
        let has_majority = support.votes * 2 > self.votes.len();
        let succeeds =
            |before: &Predecessor| support.epoch >= before.epoch || has_majority && before.is_older;
        (support.epoch >= latest || has_majority) && before.is_none_or(succeeds)
    }

    /// Returns the error for an election without a winner. It lists all votes and roles.
    pub(super) fn explain(&self, service: &str, sentinels: &[String]) -> StoreError {
        let votes = self
            .votes
            .iter()
            .zip(sentinels)
            .map(|(vote, name)| match vote {
                Some(Vote::For(address, _)) => {
                    format!("the sentinel {name} reports {address} as the primary")
                }
                Some(Vote::Unknown) => format!("the sentinel {name} does not monitor this service"),
                Some(Vote::Failed(failure)) => failure.to_string(),
                None => format!("the sentinel {name} did not answer in time"),
            });

        let roles = self
            .servers
            .iter()
            .map(|Candidate { address, role, .. }| match role {
                RoleCheck::Pending => format!("{address} did not answer in time"),
                RoleCheck::Primary(_) => {
                    format!(
                        "{address} is an outdated primary: a sentinel reported another server \
                         with a later epoch"
                    )
                }
                RoleCheck::Rejected(failure) => failure.to_string(),
            });

        let text = format!(
            "failed to find a primary for `{service}`: {}",
            votes.chain(roles).collect::<Vec<_>>().join("; ")
        );
        if self.is_permanent() {
            StoreError::permanent(text)
        } else {
            StoreError::transient(text)
        }
    }

    /// Returns `true` if retrying won't help, which is the case in three situations:
    ///
    /// - There are candidates, and all of them failed permanently.
    /// - There are no candidates, and a sentinel failed permanently.
    /// - Every sentinel replied that it doesn't know the service.
    fn is_permanent(&self) -> bool {
        let servers = self
            .servers
            .iter()
            .all(|it| matches!(&it.role, RoleCheck::Rejected(failure) if !failure.is_transient()));
        let refused = self
            .votes
            .iter()
            .flatten()
            .any(|vote| matches!(vote, Vote::Failed(f) if !f.is_transient()));
        let unknown = self
            .votes
            .iter()
            .all(|vote| matches!(vote, Some(Vote::Unknown)));

        servers && (!self.servers.is_empty() || refused || unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the winner of an election. In `votes`, `A4` is a vote for server A with epoch 4, `?`
    /// is a sentinel that doesn't know the service, `x` is down, and `.` hasn't answered. Servers
    /// in `primaries` report that they are primaries, and servers in `silent` haven't answered.
    fn winner(
        votes: &str,
        primaries: &str,
        silent: &str,
        before: Option<(u64, bool)>,
        is_over: bool,
    ) -> String {
        let before = before.map(|(epoch, is_older)| Predecessor { epoch, is_older });
        election(votes, primaries, silent)
            .winner(before.as_ref(), is_over)
            .map_or("-".to_owned(), |(address, ..)| address.name)
    }

    fn election(votes: &str, primaries: &str, silent: &str) -> PrimaryElection<()> {
        let votes: Vec<_> = votes.split(' ').collect();
        let mut election = PrimaryElection::new(votes.len());
        for (sentinel, vote) in votes.iter().enumerate() {
            let vote = match *vote {
                "." => continue,
                "?" => Vote::Unknown,
                "x" => Vote::Failed(StoreError::transient("it is down")),
                "!" => Vote::Failed(StoreError::permanent("no right")),
                named => Vote::For(address(&named[..1]), named[1..].parse().unwrap()),
            };
            let Some(new) = election.vote(sentinel, vote) else {
                continue;
            };
            if primaries.contains(&new.name) {
                election.set_role(&new, Ok(()));
            } else if !silent.contains(&new.name) {
                election.set_role(&new, Err(StoreError::transient("it is a replica")));
            }
        }
        election
    }

    fn address(host: &str) -> Host {
        Host {
            name: host.to_owned(),
            port: 6379,
        }
    }

    #[test]
    fn the_winner_needs_a_vote_and_must_report_itself_as_primary() {
        assert_eq!(winner("A4 A4 A4", "A", "", None, false), "A");
        assert_eq!(winner("A4 x ?", "A", "", None, false), "A");
        assert_eq!(winner("A4 A4 A4", "", "", None, false), "-");
        assert_eq!(winner("A4 A4 A4", "", "A", None, true), "-");
    }

    #[test]
    fn missing_answers_delay_the_result_until_the_election_is_over() {
        assert_eq!(winner("A4 A4 .", "A", "", None, false), "-");
        assert_eq!(winner("A4 A4 .", "A", "", None, true), "A");
        assert_eq!(winner("A4 . .", "A", "", None, true), "A");
        assert_eq!(winner("A4 A4 B5", "A", "B", None, false), "-");
    }

    #[test]
    fn candidates_are_ranked_by_epoch_then_votes_then_order() {
        assert_eq!(winner("A4 A4 B5", "AB", "", None, false), "B");
        assert_eq!(winner("A4 B4 B4", "AB", "", None, false), "B");
        assert_eq!(winner("B4 A4 x", "AB", "", None, false), "B");
    }

    #[test]
    fn an_earlier_epoch_needs_a_majority() {
        assert_eq!(winner("A4 B5 x", "A", "", None, false), "-");
        assert_eq!(winner("A4 A4 B5", "A", "", None, false), "A");
        assert_eq!(winner("A4 x x", "A", "", Some((5, true)), false), "-");
        assert_eq!(winner("A4 A4 x", "A", "", Some((5, true)), false), "A");
        assert_eq!(winner("A4 A4 A4", "A", "", Some((5, false)), false), "-");
        assert_eq!(winner("A5 x x", "A", "", Some((5, false)), false), "A");
    }

    #[test]
    fn a_failure_is_permanent_only_if_misconfiguration_explains_it() {
        let lasts = |votes, primaries| {
            !election(votes, primaries, "")
                .explain("m", &[])
                .is_transient()
        };
        assert!(lasts("? ? ?", "") && lasts("! x x", "") && lasts("! ? !", ""));
        assert!(
            !lasts("? ? x", "")
                && !lasts("x x x", "")
                && !lasts("A4 ! !", "")
                && !lasts("? ? .", "")
        );
    }

    #[test]
    fn the_error_includes_each_sentinels_answer() {
        let names = ["h1", "h2", "h3", "h4"].map(str::to_owned);
        let text = election("A4 x ? .", "", "")
            .explain("m", &names)
            .to_string();
        for part in [
            "h1 reports A:6379",
            "it is down",
            "h3 does not monitor",
            "h4 did not answer",
            "it is a replica",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }
}
