//! Decides which of the servers that sentinels name is the primary. Pure: no clock, no I/O.

use std::cmp::Reverse;

use crate::store::StoreError;
use crate::stores::Result;
use crate::stores::net::url::Host;

/// What a sentinel says.
#[derive(Clone)]
pub(super) enum Vote {
    /// The primary, and the epoch of the failover that promoted it. A later failover has a higher
    /// epoch.
    For(Host, u64),
    /// It has never heard of the service.
    Unknown,
    Failed(StoreError),
}

/// What came of asking a server for its role.
enum Role<C> {
    Pending,
    /// It calls itself a primary, over this connection.
    Primary(C),
    /// It can't be reached, or is no primary.
    Rejected(StoreError),
}

/// What the sentinels of a service say, and the servers that they name.
pub(super) struct PrimaryElection<C> {
    votes: Vec<Option<Vote>>,
    servers: Vec<Candidate<C>>,
}

/// A server that a sentinel names.
struct Candidate<C> {
    address: Host,
    support: Support,
    role: Role<C>,
}

/// The primary that was found before.
pub(super) struct Predecessor {
    pub(super) epoch: u64,
    /// Whether it was found before these sentinels were asked. If not, their answers may be older.
    pub(super) is_older: bool,
}

/// How much speaks for a server. Greater is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Support {
    epoch: u64,
    votes: usize,
    first: Reverse<usize>,
}

impl<C: Clone> PrimaryElection<C> {
    pub(super) fn new(sentinels: usize) -> PrimaryElection<C> {
        PrimaryElection {
            votes: vec![None; sentinels],
            servers: Vec::new(),
        }
    }

    /// Counts the vote of a sentinel. Returns the server that it names, if no other sentinel has
    /// named it.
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
            role: Role::Pending,
        });
        Some(address)
    }

    /// Notes what came of asking a server.
    pub(super) fn set_role(&mut self, address: &Host, outcome: Result<C>) {
        if let Some(server) = self
            .servers
            .iter_mut()
            .find(|server| server.address == *address)
        {
            server.role = outcome.map_or_else(Role::Rejected, Role::Primary);
        }
    }

    pub(super) fn has_primary(&self) -> bool {
        self.servers
            .iter()
            .any(|server| matches!(&server.role, Role::Primary(_)))
    }

    /// Returns the primary, if it is certain by now. If the election `is_over`, missing answers
    /// don't matter any more.
    ///
    /// An old primary that comes back calls itself a primary for some seconds, and a sentinel that
    /// missed the failover names it. So the latest epoch counts, even if a single sentinel names
    /// it. A server with an earlier epoch needs a majority of the sentinels. Earlier means: than
    /// that of a server that can't be reached, or than that of the primary that was found before. A
    /// majority can name it if the sentinels were set up again.
    pub(super) fn winner(
        &self,
        before: Option<&Predecessor>,
        is_over: bool,
    ) -> Option<(Host, u64, C)> {
        if !is_over && self.votes.iter().any(Option::is_none) {
            return None;
        }
        let mut order: Vec<_> = self.servers.iter().collect();
        order.sort_unstable_by_key(|server| Reverse(server.support));
        let mut latest = 0;
        for Candidate {
            address,
            support,
            role,
        } in order
        {
            match role {
                Role::Pending if !is_over => return None,
                Role::Primary(connection) if self.is_eligible(*support, latest, before) => {
                    return Some((address.clone(), support.epoch, connection.clone()));
                }
                _ => latest = latest.max(support.epoch),
            }
        }
        None
    }

    fn is_eligible(&self, support: Support, latest: u64, before: Option<&Predecessor>) -> bool {
        let has_majority = support.votes * 2 > self.votes.len();
        let succeeds =
            |before: &Predecessor| support.epoch >= before.epoch || has_majority && before.is_older;
        (support.epoch >= latest || has_majority) && before.is_none_or(succeeds)
    }

    /// What each sentinel says, and what came of asking the servers that they name.
    pub(super) fn explain(&self, service: &str, sentinels: &[String]) -> StoreError {
        let votes = self
            .votes
            .iter()
            .zip(sentinels)
            .map(|(vote, name)| match vote {
                Some(Vote::For(address, _)) => format!("the sentinel {name} names {address}"),
                Some(Vote::Unknown) => format!("the sentinel {name} does not know the service"),
                Some(Vote::Failed(failure)) => failure.to_string(),
                None => format!("the sentinel {name} did not answer in time"),
            });
        let roles = self
            .servers
            .iter()
            .map(|Candidate { address, role, .. }| match role {
                Role::Pending => format!("{address} did not answer in time"),
                Role::Primary(_) => {
                    format!("{address} is out of date: others were named with a later epoch")
                }
                Role::Rejected(failure) => failure.to_string(),
            });
        let text = format!(
            "no primary of `{service}` was found: {}",
            votes.chain(roles).collect::<Vec<_>>().join("; ")
        );
        if self.is_permanent() {
            StoreError::permanent(text)
        } else {
            StoreError::transient(text)
        }
    }

    /// Whether another try would be useless, because somebody has to fix something.
    fn is_permanent(&self) -> bool {
        let servers = self.servers.iter().all(
            |server| matches!(&server.role, Role::Rejected(failure) if !failure.is_transient()),
        );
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

    /// The winner of an election. In `votes`, `A4` names server A with epoch 4, `?` doesn't know
    /// the service, `x` is down, and `.` hasn't answered. Servers in `primaries` call themselves
    /// primaries, and servers in `silent` haven't answered.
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
    fn a_server_that_is_named_and_calls_itself_a_primary_wins() {
        assert_eq!(winner("A4 A4 A4", "A", "", None, false), "A");
        assert_eq!(winner("A4 x ?", "A", "", None, false), "A");
        assert_eq!(winner("A4 A4 A4", "", "", None, false), "-");
        assert_eq!(winner("A4 A4 A4", "", "A", None, true), "-");
    }

    #[test]
    fn missing_answers_count_until_the_election_is_over() {
        assert_eq!(winner("A4 A4 .", "A", "", None, false), "-");
        assert_eq!(winner("A4 A4 .", "A", "", None, true), "A");
        assert_eq!(winner("A4 . .", "A", "", None, true), "A");
        assert_eq!(winner("A4 A4 B5", "A", "B", None, false), "-");
    }

    #[test]
    fn the_latest_epoch_counts_and_then_the_number_of_votes_and_then_the_order() {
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
    fn a_failure_lasts_if_somebody_must_fix_something_and_nothing_else_is_wrong() {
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
    fn a_failure_says_what_each_sentinel_has_said() {
        let names = ["h1", "h2", "h3", "h4"].map(str::to_owned);
        let text = election("A4 x ? .", "", "")
            .explain("m", &names)
            .to_string();
        for part in [
            "h1 names A:6379",
            "it is down",
            "h3 does not know",
            "h4 did not answer",
            "it is a replica",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }
}
