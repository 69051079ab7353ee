//! Decides which server receives all connections, and guards against split brain. This module
//! doesn't read the clock or do any I/O.
//!
//! A replica accepts writes unless `read_only` is set, and two writable servers could both grant
//! the same lock. For this reason, a [`Search`] tries one host at a time:
//!
//! 1. Try the chosen server first, and then the others in the order they appear in the URL.
//! 2. Move on only if a server is down, silent, read-only or without a quorum. If a server rejects
//!    the login, stop searching, because that server may be the primary.
//! 3. The first writable server becomes the chosen server, unless it is a known rival.
//!
//! A *rival* is a server that was writable while the chosen server committed a write. We find
//! rivals by periodically probing the other hosts. A rival can't be chosen until a probe has found
//! it to be read-only.
//!
//! If a rival comes before the chosen server in the URL, newly started processes would choose the
//! rival. This process therefore fails all requests until a probe finds that the rival is down or
//! read-only. It does the same if another server has been promoted to replace the chosen server,
//! which we can detect only on MariaDB (see `promotion`).
//!
//! In two cases, this process switches to the server that new processes would choose instead:
//!
//! - The host name no longer resolves to the chosen address. The name's new addresses aren't
//!   treated as rivals, and the old address is used only as long as no other server is available.
//! - Both servers belong to the same Galera cluster, and therefore have the same data.

use std::collections::HashMap;

use super::connection::Endpoint;
use super::errors::read_only;
use crate::base::erased::sort_by_key;
use crate::builtin::Result;
use crate::store::StoreError;

/// The advice to show when two servers are writable at the same time.
pub(super) const FIX: &str = "run `SET GLOBAL read_only = ON` on every server but the primary, \
    and save that setting in their configuration";

/// The server in use, and what this process knows about the others.
#[derive(Default)]
pub(super) struct Election {
    chosen: Option<Server>,
    /// Describes a rival that comes before the chosen server in the URL, or a server that was
    /// promoted to replace the chosen server. No connections are handed out while this is set.
    conflict: Option<String>,
    /// The warning to report for each rival, keyed by the rival's identity.
    pub(super) rivals: HashMap<Vec<u8>, String>,
    /// Whether each endpoint accepted our login when it was last probed or chosen.
    pub(super) reachable: HashMap<Endpoint, bool>,
}

/// A server that has accepted our login.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) endpoint: Endpoint,
    pub(super) name: String,
    pub(super) identity: Vec<u8>,
    pub(super) is_read_only: bool,
}

/// How another server relates to the chosen one, according to a probe.
pub(super) enum Role {
    ReadOnly,
    /// A writable member of the chosen server's cluster.
    Member(Server),
    /// An independent server that could grant the same locks, with the message to report.
    Rival(String),
    /// A server that was promoted to replace the chosen server, with the message to report.
    Successor(String),
}

/// The plan for opening one connection.
pub(super) struct Search {
    /// The endpoints, in the order in which to try them.
    pub(super) endpoints: Vec<Endpoint>,
    /// The server that was chosen when the search began.
    before: Option<Server>,
    /// The endpoint of that server, if the DNS answer didn't include it.
    unlisted: Option<Endpoint>,
    /// Whether repeated lookups have confirmed that the host name has left that endpoint.
    has_left: bool,
}

impl Election {
    pub(super) fn chosen(&self) -> Option<Server> {
        self.chosen.clone()
    }

    /// Returns whether a server may be used: it is the chosen one, and there is no conflict.
    pub(super) fn is_chosen(&self, identity: &[u8]) -> bool {
        let chosen = self.chosen.as_ref();
        chosen.is_some_and(|chosen| chosen.identity == identity) && !self.has_conflict()
    }

    pub(super) fn has_conflict(&self) -> bool {
        self.conflict.is_some()
    }

    /// Allows searches again. Call this when the host name has left the chosen server.
    pub(super) fn clear_conflict(&mut self) {
        self.conflict = None;
    }

    /// Returns the server that a search starts from. Fails during a conflict.
    pub(super) fn begin_search(&self) -> Result<Option<Server>> {
        match &self.conflict {
            Some(rival) => Err(StoreError::transient(format!(
                "{rival}. Processes may be using different servers; {FIX}"
            ))),
            None => Ok(self.chosen()),
        }
    }

    /// Chooses a server that `search` has found, or returns the reason to skip it. Returns `true`
    /// if it replaces a different server.
    pub(super) fn elect(&mut self, search: &Search, found: &Server) -> Result<bool> {
        if let (Some(old), Some(before)) = (&search.unlisted, &search.before) {
            // If DNS no longer lists this address, check that it still leads to the same server. A
            // dead server's address may have been reassigned to an unrelated server.
            if found.endpoint == *old && found.identity != before.identity {
                return Err(StoreError::transient(format!(
                    "skipped the previous address of {}, because the host name no longer resolves \
                     to that address and a different server is now running there",
                    found.name
                )));
            }

            if search.has_left && is_same_host(old, &found.endpoint) {
                self.rivals.remove(&found.identity);
            }
        }

        self.choose(found, search.before.as_ref())
    }

    /// Records the role of a server as soon as a probe has found it. Returns `true` for a rival or
    /// successor that hasn't been reported yet.
    pub(super) fn record(&mut self, identity: &[u8], role: &Role) -> bool {
        match role {
            Role::ReadOnly | Role::Member(_) => {
                self.rivals.remove(identity);
                false
            }
            Role::Rival(text) => self.rivals.insert(identity.into(), text.clone()).is_none(),
            Role::Successor(text) => self.conflict.as_ref() != Some(text),
        }
    }

    /// Ends a probe that began while `chosen` was in use. `roles` has an entry for each of the
    /// `endpoints`. Returns the cluster member that replaces the chosen server, if there is one.
    pub(super) fn end_probe(
        &mut self,
        chosen: &Server,
        endpoints: &[Endpoint],
        roles: Vec<Option<Role>>,
    ) -> Option<Server> {
        let earlier = endpoints
            .iter()
            .position(|endpoint| *endpoint == chosen.endpoint)
            .unwrap_or_default();

        // The first server that matters decides. New processes never reach a later rival or member.
        self.conflict = None;
        for (index, role) in roles.into_iter().enumerate() {
            self.conflict = match role {
                Some(Role::Successor(text)) => Some(text),
                Some(Role::Rival(text)) if index < earlier => Some(text),
                Some(Role::Member(member)) if index < earlier => {
                    let has_switched = matches!(self.choose(&member, Some(chosen)), Ok(true));
                    return has_switched.then_some(member);
                }
                _ => continue,
            };
            break;
        }
        None
    }

    /// Makes `found` the chosen server, unless it is read-only or a rival. `before` is the server
    /// that was chosen when this attempt began. Returns `true` if `found` replaces another server.
    fn choose(&mut self, found: &Server, before: Option<&Server>) -> Result<bool> {
        if found.is_read_only {
            return Err(read_only(&found.name));
        }

        if let Some(rival) = self.rivals.get(&found.identity) {
            return Err(StoreError::transient(format!(
                "{rival}; if the primary has changed, restart this process"
            )));
        }

        // If a concurrent attempt chose a different server while we were connecting, don't
        // override its choice.
        let current = self.chosen.as_ref().map(|chosen| &chosen.identity);
        let is_switch = current.is_some_and(|current| *current != found.identity);
        if is_switch && current != before.map(|before| &before.identity) {
            return Err(StoreError::transient(
                "a concurrent connection attempt has already selected a different server",
            ));
        }

        self.reachable.insert(found.endpoint.clone(), true);
        self.chosen = Some(found.clone());
        Ok(is_switch)
    }
}

impl Search {
    /// Plans a search of the `endpoints` that DNS has listed, which are in the order of the URL.
    pub(super) fn new(
        before: Option<Server>,
        mut endpoints: Vec<Endpoint>,
        has_left: bool,
    ) -> Search {
        // The chosen endpoint moves to the front. The sort is stable, so the others keep their
        // order.
        let first = before.as_ref().map(|before| &before.endpoint);
        sort_by_key(&mut endpoints, |endpoint| Some(endpoint) != first);

        let unlisted = first.filter(|first| !endpoints.contains(first)).cloned();
        match unlisted.clone() {
            Some(old) if has_left => endpoints.push(old),
            // We haven't confirmed that the host name has moved (the DNS lookup may simply have
            // failed), so still try the chosen server first.
            Some(old) => endpoints.insert(0, old),
            None => {}
        }

        Search {
            endpoints,
            before,
            unlisted,
            has_left,
        }
    }
}

/// Returns whether `endpoints` lists the host name of `chosen`, but only with other addresses.
pub(super) fn points_elsewhere(chosen: &Endpoint, endpoints: &[Endpoint]) -> bool {
    !endpoints.contains(chosen) && endpoints.iter().any(|other| is_same_host(chosen, other))
}

fn is_same_host(one: &Endpoint, other: &Endpoint) -> bool {
    matches!((one, other), (Endpoint::Tcp(one, _), Endpoint::Tcp(other, _)) if one == other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builtin::net::url::Host;

    /// Runs each row's steps, and checks that the outcome of the last search contains the text.
    ///
    /// A step is a search, unless it starts with `probe`. Each word describes an address, in the
    /// order of the URL. `x1:A` is the first address of host `x`, with the writable server A.
    /// `x1:a` is the same server while it is read-only, and `x1:.` is down. `-x1:A` is missing from
    /// the DNS answers, and `?x1:A` only from the first answer. A probe finds that `A=` belongs to
    /// the chosen server's cluster, that `A^` was promoted, and that a plain `A` is a rival.
    #[track_caller]
    fn check(rows: &[(&str, &str)]) {
        for (steps, expected) in rows {
            let mut election = Election::default();
            let mut outcome = String::new();
            for step in steps.split(", ") {
                match step.strip_prefix("probe ") {
                    Some(words) => probe(&mut election, words),
                    None => outcome = connect(&mut election, step),
                }
            }
            assert!(outcome.contains(expected), "after {steps}: {outcome}");
        }
    }

    fn connect(election: &mut Election, words: &str) -> String {
        let before = match election.begin_search() {
            Ok(before) => before,
            Err(conflict) => return conflict.to_string(),
        };
        let has_left = before.as_ref().is_some_and(|before| {
            points_elsewhere(&before.endpoint, &listed(words)) && !words.contains('?')
        });

        let search = Search::new(before, listed(words), has_left);
        let mut errors = Vec::new();
        for found in search.endpoints.iter().filter_map(|it| word_at(words, it)) {
            let found = server(found);
            match election.elect(&search, &found) {
                Ok(true) => return format!("switches to {}", found.name),
                Ok(false) => return format!("uses {}", found.name),
                Err(error) => errors.push(error.to_string()),
            }
        }
        errors.join("; ")
    }

    fn probe(election: &mut Election, words: &str) {
        let chosen = election.chosen().unwrap();
        let endpoints = listed(words);
        let role_at = |endpoint| {
            let word = word_at(words, endpoint)?;
            let other = Some(server(word)).filter(|it| it.identity != chosen.identity)?;
            let role = match word.chars().last() {
                _ if other.is_read_only => Role::ReadOnly,
                Some('=') => Role::Member(other.clone()),
                Some('^') => Role::Successor(format!("{} was promoted", other.name)),
                _ => Role::Rival(format!("{} is a rival", other.name)),
            };
            election.record(&other.identity, &role);
            Some(role)
        };

        let roles = endpoints.iter().map(role_at).collect();
        election.end_probe(&chosen, &endpoints, roles);
    }

    fn listed(words: &str) -> Vec<Endpoint> {
        let listed = words.split(' ').filter(|it| !it.starts_with(['-', '?']));
        listed.map(|word| server(word).endpoint).collect()
    }

    /// Returns the word for `endpoint`, unless its server is down.
    fn word_at<'a>(words: &'a str, endpoint: &Endpoint) -> Option<&'a str> {
        let mut words = words.split(' ');
        words.find(|word| server(word).endpoint == *endpoint && !word.ends_with('.'))
    }

    fn server(word: &str) -> Server {
        let word = word.trim_start_matches(['-', '?']);
        let host = Host {
            name: word[..1].to_owned(),
            port: 3306,
        };
        let address = ([192, 0, 2, word.as_bytes()[1]], host.port);
        let name = word[3..4].to_uppercase();
        Server {
            endpoint: Endpoint::Tcp(host, address.into()),
            identity: name.clone().into_bytes(),
            is_read_only: !word.contains(&name),
            name,
        }
    }

    #[test]
    fn the_first_writable_server_is_chosen() {
        check(&[
            ("x1:A y1:B", "uses A"),
            ("x1:a y1:B", "uses B"),
            ("x1:. y1:B z1:C", "uses B"),
            ("x1:a y1:.", "A is read-only"),
        ]);
    }

    #[test]
    fn the_chosen_server_is_kept_while_it_accepts_writes() {
        check(&[
            ("x1:a y1:B, x1:A y1:B", "uses B"),
            ("x1:A y1:A, x1:. y1:A", "uses A"),
            ("x1:A y1:b, x1:a y1:B", "switches to B"),
            ("x1:A y1:b, x1:. y1:B", "switches to B"),
            ("x1:a y1:B z1:c, x1:A y1:. z1:C", "switches to A"),
            ("x1:A, x1:B", "switches to B"),
        ]);
    }

    #[test]
    fn a_rival_is_not_chosen_until_a_probe_clears_it() {
        check(&[
            ("x1:A, probe x1:A y1:B, x1:A y1:B", "uses A"),
            ("x1:A, probe x1:A y1:B, x1:. y1:B", "B is a rival; if"),
            ("x1:A, probe x1:A y1:B, x1:. z1:B", "B is a rival; if"),
            ("x1:A, probe x1:A y1:B, x1:. y1:B z1:C", "switches to C"),
            ("x1:A, probe y1:B, x1:. y1:b, y1:B", "B is a rival; if"),
            ("x1:A, probe y1:B, probe y1:., y1:B", "B is a rival; if"),
            ("x1:A, probe y1:B, probe y1:b, y1:B", "switches to B"),
            ("x1:A, probe y1:B, probe y1:B=, y1:B", "switches to B"),
        ]);
    }

    #[test]
    fn an_earlier_rival_blocks_all_searches() {
        check(&[
            ("y1:B, probe x1:A y1:B, y1:B", "A is a rival. Processes"),
            ("y1:B, probe x1:A y1:B, z1:C", "A is a rival. Processes"),
            ("z1:C, probe x1:a y1:B z1:C, z1:C", "B is a rival. Proc"),
            ("y1:B, probe x1:A y1:B, probe x1:a y1:B, y1:B", "uses B"),
            ("y1:B, probe x1:A y1:B, probe x1:. y1:B, y1:B", "uses B"),
            // No host comes before one that failed to resolve.
            ("y1:B, probe x1:A -y1:B, x1:A -y1:B", "uses B"),
        ]);
    }

    #[test]
    fn a_successor_blocks_all_searches_wherever_it_is_listed() {
        check(&[
            ("x1:A, probe x1:A y1:B^, x1:A", "B was promoted. Processes"),
            ("y1:B, probe x1:A^ y1:B, y1:B", "A was promoted. Processes"),
            ("x1:A, probe x1:A y1:B z1:C^, x1:A", "C was promoted"),
            ("x1:A, probe y1:B^, probe y1:b, x1:A", "uses A"),
            ("x1:A, probe y1:B^, probe y1:., y1:B", "switches to B"),
        ]);
    }

    #[test]
    fn only_an_earlier_cluster_member_replaces_the_chosen_server() {
        check(&[
            ("y1:B, probe x1:A= y1:B, x1:A y1:B", "uses A"),
            ("x1:A, probe x1:A y1:B=, x1:A y1:B", "uses A"),
            ("y1:B, probe x1:A y1:B, probe x1:A= y1:B, x1:A", "uses A"),
            // The first of several writable servers decides.
            ("z1:C, probe x1:A= y1:B z1:C, x1:A z1:C", "uses A"),
            ("z1:C, probe x1:A= y1:B^ z1:C, x1:A z1:C", "uses A"),
            ("z1:C, probe x1:A y1:B= z1:C, z1:C", "A is a rival. Proc"),
        ]);
    }

    #[test]
    fn a_host_name_is_followed_only_after_a_confirmed_move() {
        check(&[
            ("x1:A, -x1:A x2:B", "switches to B"),
            ("x1:A, y1:C -x1:A x2:B", "switches to C"),
            ("x1:A, -x1:A x2:b", "uses A"),
            ("x1:A, ?x1:A x2:B", "uses A"),
            ("x1:A, x2:B x1:A", "uses A"),
            ("x1:A, -x1:A y1:B", "uses A"),
            ("x1:A, -x1:B", "skipped the previous address"),
            ("x1:A, -x1:B x2:.", "skipped the previous address"),
            ("x1:A, -x1:B y1:C", "switches to C"),
        ]);
    }

    #[test]
    fn a_confirmed_move_clears_only_the_rivals_of_the_same_host() {
        check(&[
            ("x1:A, probe x1:A x2:B, -x1:A x2:B", "switches to B"),
            ("x1:A, probe x1:A x2:B, ?x1:. x2:B", "B is a rival; if"),
            ("x1:A, probe x1:A y1:B, -x1:A x2:. y1:B", "uses A"),
        ]);
    }

    #[test]
    fn a_slow_search_or_probe_does_not_override_a_later_choice() {
        let mut election = Election::default();
        let slow = Search::new(None, listed("x1:A y1:B"), false);
        connect(&mut election, "x1:a y1:B");
        assert!(election.elect(&slow, &server("x1:A")).is_err());
        assert!(!election.elect(&slow, &server("y1:B")).unwrap());

        connect(&mut election, "y1:b z1:C");
        let roles = vec![Some(Role::Member(server("x1:A"))), None];
        let switched = election.end_probe(&server("y1:B"), &listed("x1:A y1:B"), roles);
        assert!(switched.is_none() && election.is_chosen(b"C"));
    }

    #[test]
    fn open_connections_are_not_used_during_a_conflict() {
        let mut election = Election::default();
        connect(&mut election, "y1:B");
        assert!(election.is_chosen(b"B") && !election.is_chosen(b"A"));

        probe(&mut election, "x1:A y1:B");
        assert!(!election.is_chosen(b"B") && !election.is_chosen(b"A"));
    }
}
