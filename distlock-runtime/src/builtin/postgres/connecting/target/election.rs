//! Decides which of several servers is the primary, without reading a clock or doing any I/O.
//!
//! A former primary keeps accepting writes until someone demotes it. A later timeline shows that a
//! server was promoted, but not that the operators chose it. The rules are:
//!
//! 1. The only writable server wins.
//! 2. Among several writable servers of one cluster, the one that was promoted last wins, unless
//!    the standbys have stayed with the other one. In any other case, nobody wins.
//! 3. A server can't win while its successor may still be the primary. We know of a successor if it
//!    won the last election, or if a standby is on its timeline.

use super::server::{Server, Sighting};

/// How many standbys a [`History`] remembers. Each restart of a server adds an entry.
const MAX_STANDBYS: usize = 16;

/// What this process has learned in earlier elections.
#[derive(Default)]
pub(super) struct History {
    pub(super) winner: Option<Sighting>,
    /// The standbys on a later timeline that had no primary when every address last answered.
    strays: Vec<Server>,
    /// Pairs of a standby and its primary, newest first. They stand in for unreadable timelines.
    standbys: Vec<(Server, Server)>,
}

/// The result of an election.
pub(super) enum Outcome<'a> {
    /// No server accepts writes.
    Nobody,
    /// The primary, and another server that is writable or on a later timeline.
    Elected(&'a Sighting, Option<&'a Sighting>),
    /// The best writable server, and the address of its successor or of that server's standby.
    Stale(&'a Sighting, String),
    /// Two writable servers, either of which may be the primary.
    Undecided(&'a Sighting, &'a Sighting),
}

impl History {
    /// Chooses the primary. `is_complete` says whether every address has answered.
    pub(super) fn elect<'a>(&self, sightings: &'a [Sighting], is_complete: bool) -> Outcome<'a> {
        let writable = || sightings.iter().filter(|it| it.is_writable);
        let later = |best, it| if self.supersedes(it, best) { it } else { best };
        let Some(best) = writable().reduce(later) else {
            return Outcome::Nobody;
        };
        let last = self.winner.as_ref();
        let is_new = last.is_none_or(|last| !last.server.is(best.server));

        // A WAL sender may serve a logical subscriber or a dead connection, so we also have to see
        // a standby before we conclude that the standbys have stayed behind.
        let has_standby = sightings.iter().any(Sighting::is_streaming_standby);
        let is_alone = is_new && has_standby && best.replication.is_none();
        for other in writable().filter(|it| !it.server.is(best.server)) {
            if !self.supersedes(best, other) || is_alone && other.replication.is_some() {
                return Outcome::Undecided(best, other);
            }
        }

        // Demoting or rebuilding the last winner restarts it, which makes it another server.
        if let Some(last) = last.filter(|last| self.supersedes(last, best)) {
            let replaces_it = |it: &Sighting| it.label == last.label && !it.server.is(last.server);
            if !sightings.iter().any(replaces_it) {
                return Outcome::Stale(best, last.label.clone());
            }
        }

        // A standby that receives nothing is a stray, unless its primary is at a silent address.
        for ahead in sightings.iter().filter(|it| it.is_ahead_of(best)) {
            if ahead.is_streaming_standby() || !is_complete && !self.strays.contains(&ahead.server)
            {
                return Outcome::Stale(best, ahead.label.clone());
            }
        }

        let rivals = sightings.iter().filter(|it| it.is_rival_of(best));
        Outcome::Elected(best, rivals.min_by_key(|it| !it.is_writable))
    }

    /// Remembers the winner of an election, and the servers that were seen beside it.
    pub(super) fn record(&mut self, winner: &Sighting, sightings: &[Sighting], is_complete: bool) {
        self.winner = Some(winner.clone());
        self.record_standbys(winner.server, sightings);
        if is_complete {
            let strays = sightings.iter().filter(|it| it.is_ahead_of(winner));
            self.strays = strays.map(|it| it.server).collect();
        }
    }

    /// Remembers the standbys that were seen while `primary` was in use.
    pub(super) fn record_standbys(&mut self, primary: Server, sightings: &[Sighting]) {
        for standby in sightings.iter().filter(|it| it.is_streaming_standby()) {
            let pair = (standby.server, primary);
            if !standby.server.is(primary) && !self.standbys.contains(&pair) {
                self.standbys.insert(0, pair);
            }
        }
        self.standbys.truncate(MAX_STANDBYS);
    }

    /// Returns whether `one` belongs to the same cluster as `other`, and was promoted later.
    fn supersedes(&self, one: &Sighting, other: &Sighting) -> bool {
        if one.server.timeline.is_some() && other.server.timeline.is_some() {
            return one.is_ahead_of(other);
        }

        let mut pairs = self.standbys.iter();
        one.server.system == other.server.system
            && pairs.any(|(standby, primary)| standby.is(one.server) && primary.is(other.server))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs each row's series of elections, and checks the outcome of the last one.
    ///
    /// Each word is the answer of one address. `A2` is the writable server A on timeline 2, and `a2`
    /// is the same server while it is read-only. In `A?`, the timeline is unknown. `A2+` sends WAL,
    /// `a2+` receives WAL, and `A2'` belongs to another cluster. `.` is an address that hasn't
    /// answered. A server that has restarted gets a new letter.
    #[track_caller]
    fn check(rows: &[(&str, &str)]) {
        for (elections, expected) in rows {
            let mut history = History::default();
            let mut outcome = String::new();
            for answers in elections.split(", ") {
                outcome = elect(&mut history, answers);
            }
            assert_eq!(outcome, *expected, "after {elections}");
        }
    }

    fn elect(history: &mut History, answers: &str) -> String {
        let words = answers.split(' ').enumerate();
        let sightings: Vec<_> = words.filter(|it| it.1 != ".").map(sighting).collect();
        let name = |it: &Sighting| char::from(u8::try_from(it.server.started.unwrap()).unwrap());

        match history.elect(&sightings, !answers.contains('.')) {
            Outcome::Nobody => "nobody".to_owned(),
            Outcome::Stale(former, _) => format!("{} is stale", name(former)),
            Outcome::Undecided(one, other) => format!("{} or {}", name(one), name(other)),
            Outcome::Elected(winner, rival) => {
                history.record(winner, &sightings, !answers.contains('.'));
                let rival = rival.map(|rival| format!(", not {}", name(rival)));
                format!("{}{}", name(winner), rival.unwrap_or_default())
            }
        }
    }

    fn sighting((address, word): (usize, &str)) -> Sighting {
        let name = word.as_bytes()[0];
        let server = Server {
            started: Some(name.to_ascii_uppercase().into()),
            system: Some(word.contains('\'').into()),
            timeline: word[1..2].parse().ok(),
        };
        Sighting {
            label: address.to_string(),
            server,
            is_writable: name.is_ascii_uppercase(),
            replication: word.contains('+').then_some(1),
        }
    }

    #[test]
    fn the_only_writable_server_wins() {
        check(&[
            ("a1+ B1+", "B"),
            (". B?", "B"),
            ("A1 A1", "A"),
            ("A? A?", "A"),
            ("A2 b1", "A"),
            ("A1 b2'+", "A"),
            ("a1 .", "nobody"),
        ]);
    }

    #[test]
    fn the_later_timeline_wins() {
        check(&[
            ("A1 B2", "B, not A"),
            ("A3 B2", "A, not B"),
            ("A1 B1 C2", "C, not A"),
            ("A1 B2 c3", "B, not A"),
            ("A1+ b1+, A1 B2", "B, not A"),
        ]);
    }

    #[test]
    fn an_observed_promotion_does_not_need_a_timeline() {
        check(&[
            ("A?+ b?+, A? B?", "B, not A"),
            ("A?+ b?+, . B?, A? .", "A is stale"),
            ("A?+ b?+, c?+ B?+, C? B?", "C, not B"),
        ]);
    }

    #[test]
    fn nobody_wins_without_evidence() {
        check(&[
            ("A? B?", "A or B"),
            ("A2 B2", "A or B"),
            ("A1 B2'", "A or B"),
            ("A1 B2 C2", "B or C"),
            (". B?, A? B?", "A or B"),
        ]);
    }

    #[test]
    fn a_logical_cut_over_is_not_undone() {
        check(&[
            ("a1' B1+, A1' b1", "A"),
            ("A1' b1, A1' B1", "A or B"),
            ("A1 b1, A1 B1", "A or B"),
            ("A? b?, A? B?", "A or B"),
            ("A1' b1+, A1' B2", "A or B"),
            ("A?' b?+, A?' B?", "A or B"),
        ]);
    }

    #[test]
    fn a_promotion_that_no_standby_follows_is_not_a_failover() {
        check(&[
            ("A1+ b1+ C2", "C or A"),
            ("A1+ b1+ c1+, A1+ b1+ C2", "C or A"),
            ("A?+ b?+ c?+, A?+ b?+ C?", "C or A"),
            ("A1+ b1+ c1+, A1+ b1+ C2, A1+ b1+ .", "A"),
        ]);
    }

    #[test]
    fn a_failover_is_followed_even_if_the_former_primary_sends_wal() {
        check(&[
            ("A1+ b1+, A1+ B2", "B, not A"),
            ("A1+ b1+ c1+, A1+ b1 C2", "C, not A"),
            ("A1+ b1+ c1+, A1+ b1+ C2+", "C, not A"),
            ("A1+ b1+ c1+, . b1+ C2, A1+ b1+ C2", "C, not A"),
        ]);
    }

    #[test]
    fn a_former_primary_is_not_used_as_a_fallback() {
        check(&[
            (". B2, A1 .", "A is stale"),
            (". B2, A1 b2", "A is stale"),
            (". B2 c1, A1+ . c1+", "A is stale"),
            (". B2, A1 ., A1 B2", "B, not A"),
            // DNS omits the successor.
            ("A1 B2, A1", "A is stale"),
            ("A1+ b1+, . B2, C1", "C is stale"),
            // A slow survey saw the successor before its promotion.
            ("A1 B2, A1+ b1+", "A is stale"),
        ]);
    }

    #[test]
    fn a_standby_reveals_a_later_primary() {
        check(&[
            ("A1 . c2+", "A is stale"),
            ("A1 c2+", "A is stale"),
            ("A1 . c2", "A is stale"),
            ("A1+ b1+ c1+, A1 . c2+", "A is stale"),
            // The successor has died since the failover, so its standby receives nothing.
            ("A1+ b1+ c1+, A1 . c2", "A is stale"),
            ("A1+ b1+ c1+, A1 . c2+, A1 . c2", "A is stale"),
            ("A1+ b1+ c2, A1 . c3", "A is stale"),
            ("A1 B2+ c2+", "B, not A"),
        ]);
    }

    #[test]
    fn a_promoted_standby_may_be_rebuilt_or_demoted() {
        check(&[
            ("A1+ b1+, A1 B2, A1 ., A1+ c1+", "A"),
            ("A?+ b?+, A? B?, A?+ c?+", "A"),
            ("A1 B2 ., A1+ c1+ .", "A"),
            ("A1 B2, A1 c2", "A, not C"),
            ("A1+ b1+ c2", "A, not C"),
            ("A1+ b1+ c2, A1 . c2", "A, not C"),
            ("A1+ b1+ c2, . B2 c2", "B"),
        ]);
    }

    #[test]
    fn failbacks_restores_and_new_clusters_are_followed() {
        check(&[
            ("A1+ b1+, . B2, C3 .", "C"),
            ("A?+ b?+, . B?, C? .", "C"),
            (". B2, A1+ c1+", "A"),
            (". B2, . C1", "C"),
            (". B2, A1' .", "A"),
        ]);
    }

    #[test]
    fn the_history_is_bounded() {
        let mut history = History::default();
        for name in 'b'..='z' {
            elect(&mut history, &format!("A1+ {name}1+"));
        }
        assert_eq!(history.standbys.len(), MAX_STANDBYS);
    }
}
