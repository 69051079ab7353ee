//! Detects nested calls that could deadlock, before they actually do.
//!
//! Like Linux's lockdep, this module records the order in which classes of keys are acquired. The
//! nodes of the graph are key classes, such as `order:*`. An edge means that some call waits for
//! one class while holding another. A cycle that includes a nested call is a potential deadlock and
//! is logged once. Only annotated functions that use `wait` add edges.
//!
//! Replicas run the same code, so a single process that has run both code paths also detects
//! deadlocks between processes.

use std::collections::{BTreeMap, HashSet};

use super::frames;
use crate::base::sync::RwLock;
use crate::events;
use crate::request::Request;
use crate::types::key::Key;

/// A pair of key classes: a call holds the first while it waits for the second. Classes come from
/// the source code, so their number is bounded.
type Pair = (&'static str, &'static str);

/// The lock order graph of one lock manager.
#[derive(Default)]
pub(crate) struct LockOrder(RwLock<Graph>);

#[derive(Default)]
struct Graph {
    edges: BTreeMap<Pair, Edge>,
    /// The warning for each cycle found so far.
    warnings: Vec<String>,
}

/// The reason why one class is acquired before another.
#[derive(Clone, Copy)]
enum Edge {
    /// A single call to this function acquires both keys. Such calls sort their keys, so they can't
    /// deadlock with each other.
    Sorted(&'static str),
    /// The `inner` function waits for a key while `outer` holds another.
    Nested {
        outer: &'static str,
        inner: &'static str,
        is_reported: bool,
    },
}

impl LockOrder {
    /// Records the order in which a call with `wait` acquires its keys. Any keys that its task
    /// already holds come first in that order.
    pub(in crate::call) fn record(&self, request: &Request) {
        if request.settings.wait.is_none() {
            return;
        }
        let Some(site) = request.site else {
            return;
        };

        let mut held = frames::leases();
        held.retain(|lease| lease.request().engine == request.engine);
        let is_new = |key: &&Key| !held.iter().any(|lease| lease.has_key(key));
        let mut wanted: Vec<_> = request
            .keys
            .iter()
            .filter(is_new)
            .map(|key| site.class(&request.keys, key))
            .collect();
        wanted.dedup();

        for [from, to] in wanted.array_windows() {
            self.add((from, to), Edge::Sorted(site.function));
        }

        for Request {
            keys, site: outer, ..
        } in held.iter().map(|lease| &**lease.request())
        {
            let Some(outer) = outer else { continue };
            let edge = Edge::Nested {
                outer: outer.function,
                inner: site.function,
                is_reported: false,
            };

            for from in keys.iter().map(|key| outer.class(keys, key)) {
                for to in &wanted {
                    self.add((from, to), edge);
                }
            }
        }
    }

    /// Adds an edge and logs any cycles that it completes. If the edge is already known, this only
    /// takes the read lock.
    fn add(&self, pair: Pair, edge: Edge) {
        if self.0.read().has(pair, edge) {
            return;
        }

        // The application's logger must not run while the lock is held.
        let warnings = self.0.write().add(pair, edge);
        for warning in &warnings {
            events::lock_order(warning);
        }
    }

    #[cfg(feature = "test-util")]
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.0.read().warnings.clone()
    }
}

impl Graph {
    /// Returns whether adding `edge` would leave the graph unchanged. A nested edge replaces a
    /// sorted one, because a cycle can only deadlock if it includes a nested edge.
    fn has(&self, pair: Pair, edge: Edge) -> bool {
        matches!(
            (self.edges.get(&pair), edge),
            (Some(Edge::Nested { .. }), _) | (Some(_), Edge::Sorted(_))
        )
    }

    /// Adds an edge, and returns a warning for each new cycle.
    fn add(&mut self, pair: Pair, edge: Edge) -> Vec<String> {
        if !self.has(pair, edge) {
            self.edges.insert(pair, edge);
        }

        let known = self.warnings.len();
        while let Some(cycle) = self.unreported_cycle() {
            let steps: Vec<_> = cycle
                .into_iter()
                .filter_map(|pair| self.report(pair))
                .collect();
            self.warnings.push(format!(
                "nested locks can deadlock: {}; acquire the locks in a single call with `keys = \
                 [..]`, or always nest different kinds of keys in the same order",
                steps.join(", and ")
            ));
        }

        self.warnings.iter().skip(known).cloned().collect()
    }

    /// Returns a cycle through a nested edge that hasn't been reported yet.
    fn unreported_cycle(&self) -> Option<Vec<Pair>> {
        let mut unreported = self.edges.iter().filter(|(_, edge)| {
            matches!(
                edge,
                Edge::Nested {
                    is_reported: false,
                    ..
                }
            )
        });

        unreported.find_map(|(&(from, to), _)| {
            let mut cycle = vec![(from, to)];
            self.extend_path(&mut cycle, to, from, &mut HashSet::new())
                .then_some(cycle)
        })
    }

    /// Searches depth-first for a path from `from` to `goal`, and appends its edges to `path`.
    /// Returns whether a path was found.
    fn extend_path(
        &self,
        path: &mut Vec<Pair>,
        from: &'static str,
        goal: &str,
        seen: &mut HashSet<&str>,
    ) -> bool {
        if from == goal || !seen.insert(from) {
            return from == goal;
        }

        for &pair in self.edges.keys().filter(|(start, _)| *start == from) {
            path.push(pair);
            if self.extend_path(path, pair.1, goal, seen) {
                return true;
            }
            path.pop();
        }

        false
    }

    /// Marks an edge as reported and returns its description.
    fn report(&mut self, pair @ (from, to): Pair) -> Option<String> {
        Some(match self.edges.get_mut(&pair)? {
            Edge::Sorted(function) => format!("`{function}` acquires `{from}` before `{to}`"),
            Edge::Nested {
                outer,
                inner,
                is_reported,
            } => {
                *is_reported = true;
                format!("`{outer}` holds `{from}` while `{inner}` waits for `{to}`")
            }
        })
    }
}
