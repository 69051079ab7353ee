//! Finds nested calls that can deadlock, before they do. Like Linux's lockdep, it records in which
//! order classes of keys are taken.
//!
//! Replicas run the same code, so one process that has run both paths also finds a deadlock between
//! processes.

use std::collections::{BTreeMap, BTreeSet};

use super::frames;
use crate::events;
use crate::key::Key;
use crate::request::Request;
use crate::sync::RwLock;

/// A class that is held, and one that is waited for meanwhile. The program's text bounds their
/// number.
type Pair = (&'static str, &'static str);

#[derive(Default)]
pub(crate) struct LockOrder(RwLock<Graph>);

#[derive(Default)]
struct Graph {
    edges: BTreeMap<Pair, Edge>,
    warnings: Vec<String>,
}

#[derive(Clone, Copy)]
enum Edge {
    /// One call of this function has both keys. Such calls agree on an order, so they form no cycle
    /// among themselves.
    Sorted(&'static str),
    Nested {
        outer: &'static str,
        inner: &'static str,
        is_reported: bool,
    },
}

impl LockOrder {
    /// Records the order in which a call with `wait` takes its keys, after those that its task
    /// holds.
    pub(super) fn record(&self, request: &Request) {
        let Some(site) = request.site.filter(|_| request.settings.wait.is_some()) else {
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
        for (from, to) in wanted.iter().zip(wanted.iter().skip(1)) {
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

    fn add(&self, pair: Pair, edge: Edge) {
        if self.0.read().has(pair, edge) {
            return;
        }
        // The application's log must not run under the lock.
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
    /// A nested call replaces a sorted one, because only it can complete a cycle.
    fn has(&self, pair: Pair, edge: Edge) -> bool {
        matches!(
            (self.edges.get(&pair), edge),
            (Some(Edge::Nested { .. }), _) | (Some(_), Edge::Sorted(_))
        )
    }

    /// Returns a warning for each new cycle.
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
                "nested locks can deadlock: {}; take the locks in one call with `keys = [..]`, \
                 or nest different kinds of keys in one order",
                steps.join(", and ")
            ));
        }
        self.warnings.iter().skip(known).cloned().collect()
    }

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
            self.extend_path(&mut cycle, to, from, &mut BTreeSet::new())
                .then_some(cycle)
        })
    }

    /// Appends the edges from `from` to `goal`, if there is such a path.
    fn extend_path(
        &self,
        path: &mut Vec<Pair>,
        from: &'static str,
        goal: &str,
        seen: &mut BTreeSet<&str>,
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

    fn report(&mut self, pair @ (from, to): Pair) -> Option<String> {
        Some(match self.edges.get_mut(&pair)? {
            Edge::Sorted(function) => format!("`{function}` takes `{from}` before `{to}`"),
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
