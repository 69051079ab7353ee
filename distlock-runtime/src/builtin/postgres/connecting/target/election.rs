//! Decides which of several servers is the primary, without reading a clock or doing any I/O.
//!
//! Being writable isn't enough, because a former primary keeps accepting writes until someone
//! demotes it.
//!
//! # Data
//!
//! The input is a [`Sighting`] for each address that answered. Between elections, a [`History`]
//! remembers the last winner, the primaries that it replaced, and which standbys were seen with
//! which primary.
//!
//! # Rules
//!
//! 1. Server A *supersedes* server B if A is on a later timeline of the same cluster. If the
//!    timelines are inconclusive, A supersedes B if this process has seen A as a standby of B.
//! 2. The winner is the writable server that supersedes all other writable servers. If there is no
//!    such server, nobody wins. We don't guess, because another process might guess differently.
//! 3. A server can't win if any standby is on a later timeline, because that standby must be
//!    following a newer primary.
//! 4. A server that is superseded by the last winner can't win, even while the last winner is down.
//! 5. Rule 4 no longer applies once every address has answered, because the cluster must then have
//!    been restored from a backup. However, a restore restarts the server. A replaced primary that
//!    has kept running therefore can't win until the last winner is also seen to be read-only.

use std::cmp::Ordering;

use super::server::Server;

/// The maximum length of each list in a [`History`]. The lists would otherwise keep growing,
/// because a server needs a new entry each time it restarts.
const MAX_ENTRIES: usize = 16;

/// A server that has answered at one address.
#[derive(Clone)]
pub(super) struct Sighting {
    /// The address, for messages.
    pub(super) label: String,
    pub(super) server: Server,
    pub(super) is_writable: bool,
}

/// What this process has learned in earlier elections.
#[derive(Default)]
pub(super) struct History {
    winner: Option<Sighting>,
    /// The writable servers that were superseded by a winner, oldest first.
    replaced: Vec<Server>,
    /// Pairs of a read-only server and the server that was the primary at that time, oldest first.
    standbys: Vec<(Server, Server)>,
}

/// The result of an election.
pub(super) enum Outcome<'a> {
    /// No server accepts writes.
    Nobody,
    /// `winner` is the primary. `former` is another server that still accepts writes.
    Elected {
        winner: &'a Sighting,
        former: Option<&'a Sighting>,
    },
    /// `former` is the best writable server, but the server at `successor` proves that `former` has
    /// been replaced.
    Stale {
        former: &'a Sighting,
        successor: String,
    },
    /// These servers accept writes, and neither supersedes the other.
    Undecided(&'a Sighting, &'a Sighting),
}

impl History {
    /// Chooses the primary, following the rules in the module documentation. `is_complete` says
    /// whether every address has answered. If several addresses lead to the winner, the first of
    /// them is returned.
    pub(super) fn elect<'a>(&self, sightings: &'a [Sighting], is_complete: bool) -> Outcome<'a> {
        let writable = || sightings.iter().filter(|sighting| sighting.is_writable);
        let better = |best: &'a Sighting, next: &'a Sighting| {
            if self.supersedes(next.server, best.server) {
                next
            } else {
                best
            }
        };
        let Some(best) = writable().reduce(better) else {
            return Outcome::Nobody;
        };

        let mut others = writable().filter(|other| !other.server.is(best.server));
        let is_unbeaten = |other: &&Sighting| !self.supersedes(best.server, other.server);
        if let Some(rival) = others.clone().find(is_unbeaten) {
            return Outcome::Undecided(best, rival);
        }

        let ahead = sightings
            .iter()
            .find(|it| it.server.is_ahead_of(best.server));
        match ahead.or_else(|| self.absent_successor(best.server, sightings, is_complete)) {
            Some(successor) => Outcome::Stale {
                former: best,
                successor: successor.label.clone(),
            },
            None => Outcome::Elected {
                winner: best,
                former: others.next(),
            },
        }
    }

    /// Records the winner of an election among `sightings`.
    pub(super) fn record(&mut self, winner: &Sighting, sightings: &[Sighting]) {
        let previous = self.winner.replace(winner.clone());
        self.replaced.retain(|old| !old.is(winner.server));
        for loser in previous.iter().chain(sightings).filter(|it| it.is_writable) {
            if self.supersedes(winner.server, loser.server) && !self.is_replaced(loser.server) {
                self.replaced.push(loser.server);
            }
        }

        for standby in sightings.iter().filter(|sighting| !sighting.is_writable) {
            // A server that is now read-only may be promoted again, so forget its earlier roles.
            let standby = standby.server;
            self.replaced.retain(|old| !old.is(standby));
            self.standbys
                .retain(|(old, primary)| !old.is(standby) && !primary.is(standby));
            self.standbys.push((standby, winner.server));
        }

        let excess = |entries: usize| entries.saturating_sub(MAX_ENTRIES);
        self.replaced.drain(..excess(self.replaced.len()));
        self.standbys.drain(..excess(self.standbys.len()));
    }

    /// Returns the last election's winner if it still prevents `server` from winning. See rules 4
    /// and 5 in the module documentation.
    fn absent_successor(
        &self,
        server: Server,
        sightings: &[Sighting],
        is_complete: bool,
    ) -> Option<&Sighting> {
        let last = self.winner.as_ref()?;
        let has_stepped_down = sightings.iter().any(|it| it.server.is(last.server));

        let is_stale = if self.is_replaced(server) {
            !has_stepped_down
        } else {
            !is_complete && self.supersedes(last.server, server)
        };
        is_stale.then_some(last)
    }

    fn is_replaced(&self, server: Server) -> bool {
        self.replaced.iter().any(|replaced| replaced.is(server))
    }

    /// Returns whether `one` is a newer primary than `other`. See rule 1 in the module
    /// documentation.
    fn supersedes(&self, one: Server, other: Server) -> bool {
        let is_this_pair =
            |(standby, primary): &(Server, Server)| standby.is(one) && primary.is(other);
        match one.compare_timelines(other) {
            Some(Ordering::Greater) => true,
            Some(Ordering::Less) => false,
            _ => !one.is(other) && self.standbys.iter().any(is_this_pair),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Holds a series of elections, and describes the outcome of the last one.
    ///
    /// `A2` is the writable server A on timeline 2, and `a2` is the same server while it is
    /// read-only. In `A?`, the timeline is unknown. `A2'` belongs to another cluster, and `.` is an
    /// address that hasn't answered. A server that has restarted gets a new letter.
    fn outcome(elections: &[&str]) -> String {
        let mut history = History::default();
        let mut description = String::new();

        for answers in elections {
            let words = answers.split(' ').filter(|word| *word != ".");
            let sightings: Vec<_> = words.map(sighting).collect();

            description = match history.elect(&sightings, !answers.contains('.')) {
                Outcome::Nobody => "nobody".to_owned(),
                Outcome::Stale { former, .. } => format!("{} is stale", former.label),
                Outcome::Undecided(one, other) => format!("{} or {}", one.label, other.label),
                Outcome::Elected { winner, former } => {
                    history.record(winner, &sightings);
                    let former = former.map(|former| format!(", not {}", former.label));
                    format!("{}{}", winner.label, former.unwrap_or_default())
                }
            };
        }
        description
    }

    fn sighting(word: &str) -> Sighting {
        let name = word.as_bytes()[0];
        let server = Server {
            started: Some(name.to_ascii_uppercase().into()),
            system: Some(word.ends_with('\'').into()),
            timeline: word[1..2].parse().ok(),
        };
        Sighting {
            label: word[..1].to_owned(),
            server,
            is_writable: name.is_ascii_uppercase(),
        }
    }

    #[test]
    fn the_only_writable_server_wins() {
        assert_eq!(outcome(&["a1 B1"]), "B");
        assert_eq!(outcome(&[". B?"]), "B");
        assert_eq!(outcome(&["A1 A1"]), "A");
        assert_eq!(outcome(&["A? A?"]), "A");
        assert_eq!(outcome(&["a1 ."]), "nobody");
    }

    #[test]
    fn the_later_timeline_wins() {
        assert_eq!(outcome(&["A1 B2"]), "B, not A");
        assert_eq!(outcome(&["A3 B2"]), "A, not B");
        assert_eq!(outcome(&["A1 B1 C2"]), "C, not A");
        assert_eq!(outcome(&["A1 b1", "A1 B2"]), "B, not A");
    }

    #[test]
    fn a_promotion_that_was_witnessed_needs_no_timeline() {
        assert_eq!(outcome(&["A? b?", "A? B?"]), "B, not A");
        assert_eq!(outcome(&["A? b?", ". B?", "A? ."]), "A is stale");
        assert_eq!(outcome(&["A? b?", "a? B?", "A? B?"]), "A, not B");
    }

    #[test]
    fn nobody_wins_without_evidence() {
        assert_eq!(outcome(&["A? B?"]), "A or B");
        assert_eq!(outcome(&["A2 B2"]), "A or B");
        assert_eq!(outcome(&["A1 B2'"]), "A or B");
        assert_eq!(outcome(&["A1 B2 C2"]), "B or C");
        assert_eq!(outcome(&[". B?", "A? B?"]), "A or B");
    }

    #[test]
    fn a_former_primary_is_no_fallback() {
        assert_eq!(outcome(&[". B2", "A1 ."]), "A is stale");
        assert_eq!(outcome(&[". B2", "A1 b2"]), "A is stale");
        assert_eq!(outcome(&[". B2", "A1 .", "A1 B2"]), "B, not A");
    }

    #[test]
    fn a_former_primary_does_not_win_when_dns_omits_its_successor() {
        assert_eq!(outcome(&["A1 B2", "A1"]), "A is stale");
        assert_eq!(outcome(&["A1 b1", ". B2", "A1"]), "A is stale");
    }

    #[test]
    fn a_standby_reveals_a_later_primary() {
        assert_eq!(outcome(&["A1 . c2"]), "A is stale");
        assert_eq!(outcome(&["A1 B2 c2"]), "B, not A");
        assert_eq!(outcome(&["A2 b1"]), "A");
    }

    #[test]
    fn a_failback_a_restore_and_a_new_cluster_are_followed() {
        assert_eq!(outcome(&["A1 b1", ". B2", "C3 ."]), "C");
        assert_eq!(outcome(&["A? b?", ". B?", "A? b?"]), "A");
        assert_eq!(outcome(&[". B2", "A1 b1"]), "A");
        assert_eq!(outcome(&[". B2", "A1' ."]), "A");
    }

    #[test]
    fn the_history_is_bounded() {
        let mut history = History::default();
        for name in 'b'..='z' {
            history.record(&sighting("A1"), &[sighting(&format!("{name}1"))]);
        }
        assert_eq!(history.standbys.len(), MAX_ENTRIES);
    }
}
