//! Parses what the nodes of a cluster report, and merges it into a slot map. This module doesn't
//! read the clock or do any I/O.
//!
//! A [`View`] is one node's report, with a [`Claim`] for each primary. Views may disagree, because
//! an old primary that comes back, or one behind a partition, doesn't know about later failovers.
//! Each failover raises the new owner's epoch, so [`SlotMap::merge`] assigns each slot as follows:
//!
//! 1. The claim with the highest epoch wins, even if only one view contains it.
//! 2. If the winning claim has a lower epoch than the cached owner, the slot changes owner only if
//!    we have views from a majority of the nodes. This stops a stale minority from reviving an old
//!    owner, but still accepts a cluster that was rebuilt with lower epochs.
//! 3. A slot that no view claims keeps its owner.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use redis::Value;

use crate::builtin::net::url::Host;
use crate::builtin::redis::protocol::address::{elements, text};
use crate::builtin::redis::protocol::name::SLOTS;

/// One node's report about the cluster.
#[derive(Clone, Default)]
pub(super) struct View {
    /// The primaries that own slots.
    pub(super) claims: Vec<Claim>,
    /// All nodes that the reporting node knows, including those without slots.
    pub(super) nodes: Vec<Host>,
    /// The ids of `nodes`.
    ids: BTreeSet<String>,
}

/// The slots that one primary owns, according to a view.
#[derive(Clone)]
pub(super) struct Claim {
    pub(super) address: Host,
    /// The primary's config epoch, which failovers and migrations raise. Of two claims to a slot,
    /// the one with the higher epoch wins.
    pub(super) epoch: u64,
    /// Inclusive ranges of slots, as `(first, last)`.
    pub(super) slots: Vec<(u16, u16)>,
}

impl View {
    /// Parses the replies from the node at `asked`, skipping malformed lines.
    ///
    /// `text` is the reply to `CLUSTER NODES`. Each line gives a node's ID, address, flags,
    /// primary's ID, last ping and pong times, epoch, link state and slots.
    ///
    /// `slots` is the reply to `CLUSTER SLOTS`, which contains the addresses that clients should
    /// use (`cluster-preferred-endpoint-type`).
    pub(super) fn read(text: &str, slots: &Value, asked: &Host) -> View {
        let mut view = View::default();
        let preferred = endpoints(slots);
        for line in text.lines() {
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            let [id, at, flags, _, _, _, epoch, _, slots @ ..] = fields.as_slice() else {
                continue;
            };

            let flags: Vec<&str> = flags.split(',').collect();
            let address = preferred.get(*id).cloned().or_else(|| address(at));
            let (Some(mut address), Ok(epoch)) = (address, epoch.parse()) else {
                continue;
            };
            if flags.contains(&"noaddr") || flags.contains(&"handshake") {
                continue;
            }

            // A node that doesn't know its own address omits it, so use the host that we queried.
            if address.name.is_empty() {
                address.name.clone_from(&asked.name);
            }
            view.nodes.push(address.clone());
            view.ids.insert((*id).to_owned());

            // Skip the entries in brackets, which mark migrating slots. Commands for those slots
            // are routed by `ASK` replies.
            let slots: Vec<_> = slots
                .iter()
                .filter(|slot| !slot.starts_with('['))
                .filter_map(|slot| range(slot))
                .collect();
            if flags.contains(&"master") && !slots.is_empty() {
                view.claims.push(Claim {
                    address,
                    epoch,
                    slots,
                });
            }
        }

        view
    }
}

/// Parses the address in `ip:port@bus-port[,name]`.
fn address(at: &str) -> Option<Host> {
    Host::parse(at.split(['@', ',']).next()?)
}

/// Returns the addresses in the reply to `CLUSTER SLOTS`, by node ID. Each element of the reply
/// contains the first and last slot of a range, followed by the host, port and ID of each node. An
/// empty host means the reporting node's host.
fn endpoints(slots: &Value) -> HashMap<String, Host> {
    let mut endpoints = HashMap::new();
    for node in elements(slots)
        .iter()
        .flat_map(|part| elements(part).iter().skip(2))
    {
        let [host, Value::Int(port), id, ..] = elements(node) else {
            continue;
        };

        let host = text(host).unwrap_or_default();
        // Redis reports `?` for a node that should announce a host name but doesn't have one.
        if host != "?"
            && let Some(id) = text(id)
            && let Ok(port) = u16::try_from(*port)
        {
            endpoints.insert(id, Host { name: host, port });
        }
    }
    endpoints
}

/// Returns the views that describe our cluster, meaning that they contain more than half of the IDs
/// in `known`. If `known` is empty, picks the cluster that most views describe.
///
/// This filter is needed because a node may have joined another cluster, or a node from another
/// cluster may have taken over its address.
pub(super) fn of_one_cluster(views: Vec<View>, known: &BTreeSet<String>) -> Vec<View> {
    let is_of =
        |view: &View, ids: &BTreeSet<String>| view.ids.intersection(ids).count() * 2 > ids.len();
    let ids = if known.is_empty() {
        let support = |view: &&View| views.iter().filter(|other| is_of(other, &view.ids)).count();
        // `max_by_key` returns the last maximum, so reverse to let the first view win a tie.
        views
            .iter()
            .rev()
            .max_by_key(support)
            .map_or_default(|view| view.ids.clone())
    } else {
        known.clone()
    };

    views.into_iter().filter(|view| is_of(view, &ids)).collect()
}

/// Returns the ids of all nodes in the views.
pub(super) fn ids_of(views: &[View]) -> BTreeSet<String> {
    views
        .iter()
        .flat_map(|view| view.ids.iter().cloned())
        .collect()
}

/// Parses `first-last`, or a single slot.
fn range(text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = first.parse().ok()?;
    let last = last.parse().ok()?;
    (first <= last && last < SLOTS).then_some((first, last))
}

/// The owner of each slot, where it is known.
pub(super) struct SlotMap {
    owners: Vec<Option<Owner>>,
}

/// The owner of a slot, with the epoch of its claim.
#[derive(Clone)]
struct Owner {
    address: Arc<Host>,
    epoch: u64,
}

impl Default for SlotMap {
    fn default() -> SlotMap {
        SlotMap {
            owners: vec![None; usize::from(SLOTS)],
        }
    }
}

impl SlotMap {
    pub(super) fn owner(&self, slot: u16) -> Option<&Host> {
        self.owners
            .get(usize::from(slot))?
            .as_ref()
            .map(|owner| &*owner.address)
    }

    /// Returns all nodes that own slots, without duplicates.
    pub(super) fn owners(&self) -> Vec<&Host> {
        let mut owners: Vec<&Host> = Vec::new();
        for owner in self.owners.iter().flatten() {
            // Adjacent slots usually have the same owner, so check the last owner before searching
            // the list.
            if owners.last() != Some(&&*owner.address) && !owners.contains(&&*owner.address) {
                owners.push(&owner.address);
            }
        }
        owners
    }

    /// Records a `MOVED` reply. The reply doesn't include an epoch, so the slot's epoch is
    /// unchanged.
    pub(super) fn move_slot(&mut self, slot: u16, address: &Host) {
        if let Some(owner) = self.owners.get_mut(usize::from(slot)) {
            let epoch = owner.as_ref().map_or(0, |owner| owner.epoch);
            *owner = Some(Owner {
                address: Arc::new(address.clone()),
                epoch,
            });
        }
    }

    /// Updates the map from views that were collected at about the same time. The module docs
    /// explain how conflicts are resolved.
    pub(super) fn merge(&mut self, views: &[View]) {
        let mut latest: Vec<Option<Owner>> = vec![None; usize::from(SLOTS)];
        for claim in views.iter().flat_map(|view| &view.claims) {
            let owner = Owner {
                address: Arc::new(claim.address.clone()),
                epoch: claim.epoch,
            };
            for (first, last) in &claim.slots {
                let slots = latest
                    .get_mut(usize::from(*first)..=usize::from(*last))
                    .unwrap_or_default();
                for slot in slots {
                    if slot.as_ref().is_none_or(|known| known.epoch < owner.epoch) {
                        *slot = Some(owner.clone());
                    }
                }
            }
        }

        let nodes = views.iter().map(|view| view.nodes.len()).max().unwrap_or(0);
        let is_majority = views.len() * 2 > nodes;
        for (owner, latest) in self.owners.iter_mut().zip(latest) {
            let known = owner.as_ref().map_or(0, |owner| owner.epoch);
            if let Some(latest) = latest
                && (latest.epoch >= known || is_majority)
            {
                *owner = Some(latest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANSWER: &str = "\
07c3 127.0.0.1:7004@17004 slave e7d1 0 1426238317239 4 connected
67ed 127.0.0.1:7002@17002,host-b master - 0 1426238316232 2 connected 5461-10922
292f 127.0.0.1:7003@17003,,shard-id=ab master,fail - 0 1426238318243 3 disconnected 10923-16382 16383
6ec2 :0@0 master,noaddr - 0 0 0 disconnected
e7d1 :7001@17001 myself,master - 0 0 1 connected 0-5460 [5461-<-67ed] [77->-292f]
";

    fn at(text: &str) -> Host {
        Host::parse(text).unwrap()
    }

    #[test]
    fn a_cluster_nodes_reply_is_parsed() {
        let view = View::read(ANSWER, &Value::Nil, &at("10.0.0.9:7001"));
        let claims: Vec<_> = view
            .claims
            .iter()
            .map(|claim| (claim.address.to_string(), claim.epoch, claim.slots.clone()))
            .collect();
        let expected = [
            ("127.0.0.1:7002", 2, vec![(5461, 10922)]),
            ("127.0.0.1:7003", 3, vec![(10923, 16382), (16383, 16383)]),
            ("10.0.0.9:7001", 1, vec![(0, 5460)]),
        ];
        assert_eq!(
            claims,
            expected.map(|(address, epoch, slots)| (address.to_owned(), epoch, slots))
        );
        assert_eq!(view.nodes.len(), 4);
        let bulk = |text: &str| Value::BulkString(text.as_bytes().to_vec());
        let node = |host, id: &str| {
            Value::Array(vec![
                host,
                Value::Int(7009),
                bulk(id),
                Value::Array(Vec::new()),
            ])
        };
        let nodes = [
            node(bulk("host-b"), "67ed"),
            node(Value::Nil, "e7d1"),
            node(bulk("?"), "292f"),
        ];
        let slots = Value::Array(vec![Value::Array(
            [Value::Int(0), Value::Int(9)]
                .into_iter()
                .chain(nodes)
                .collect(),
        )]);
        let named = View::read(ANSWER, &slots, &at("10.0.0.9:7001"));
        let addresses: Vec<_> = named
            .claims
            .iter()
            .map(|claim| claim.address.to_string())
            .collect();
        assert_eq!(
            addresses,
            ["host-b:7009", "127.0.0.1:7003", "10.0.0.9:7009"]
        );
    }

    #[test]
    fn views_from_another_cluster_are_ignored() {
        let view = |ids: &str| View {
            ids: ids.chars().map(String::from).collect(),
            ..View::default()
        };
        let left = |known: &str, views: &[&str]| {
            let kept = of_one_cluster(
                views.iter().map(|ids| view(ids)).collect(),
                &view(known).ids,
            );
            kept.iter()
                .map(|view| view.ids.iter().cloned().collect::<String>())
                .collect::<Vec<_>>()
        };
        assert_eq!(left("abc", &["abc", "xyz", "abd"]), ["abc", "abd"]);
        // In the first case, a node has left the cluster but kept its ID. In the second, the
        // cluster was recreated.
        assert_eq!(left("abc", &["cxyz", "ab"]), ["ab"]);
        assert_eq!(left("abc", &["xyz", "xyz"]), [""; 0]);
        // No node IDs are known yet.
        assert_eq!(left("", &["xyz", "abc", "abc"]), ["abc", "abc"]);
        assert_eq!(left("", &["xyz", "abc"]), ["xyz"]);
        assert_eq!(ids_of(&[view("ab"), view("bc")]), view("abc").ids);
    }

    #[test]
    fn malformed_lines_and_slot_ranges_are_ignored() {
        let text = "a b c\n\nid 1.1.1.1:1@2 master - 0 0 x connected 0-5\nid 1.1.1.1:1@2 master - 0 0 7 connected 9-5 16384 3\n";
        let view = View::read(text, &Value::Nil, &at("h:1"));
        assert_eq!(view.claims.len(), 1);
        assert_eq!(view.claims[0].slots, [(3, 3)]);
    }

    /// Parses one node's view. `A4:0-9 B5:5` are slot claims, and `+8` means that it knows eight
    /// other nodes.
    fn view(text: &str) -> View {
        let mut view = View::default();
        for part in text.split(' ') {
            if let Some(more) = part.strip_prefix('+') {
                view.nodes
                    .extend((0..more.parse().unwrap()).map(|n| at(&format!("other{n}:1"))));
                continue;
            }
            let (who, slots) = part.split_once(':').unwrap();
            let address = at(&format!("{}:1", &who[..1]));
            view.nodes.push(address.clone());
            view.claims.push(Claim {
                address,
                epoch: who[1..].parse().unwrap(),
                slots: vec![range(slots).unwrap()],
            });
        }
        view
    }

    fn owners(map: &SlotMap, slots: &[u16]) -> String {
        slots
            .iter()
            .map(|slot| map.owner(*slot).map_or("-", |owner| &owner.name))
            .collect()
    }

    #[test]
    fn the_later_epoch_wins_a_contested_slot() {
        let mut map = SlotMap::default();
        map.merge(&[view("A1:0-9 B2:10-19"), view("C3:0-9 B2:10-19")]);
        assert_eq!(owners(&map, &[0, 9, 10, 19, 20]), "CCBB-");
        assert_eq!(map.owners().len(), 2);
    }

    #[test]
    fn an_earlier_epoch_needs_a_majority() {
        let mut map = SlotMap::default();
        map.merge(&[view("A3:0-9 +4")]);
        map.merge(&[view("B2:0-9 +4"), view("B2:0-9 +4")]);
        assert_eq!(owners(&map, &[0]), "A");
        map.merge(&[view("B2:0-9 +4"), view("B2:0-9 +4"), view("B2:0-9 +4")]);
        assert_eq!(owners(&map, &[0]), "B");
    }

    #[test]
    fn an_unclaimed_slot_keeps_its_previous_owner() {
        let mut map = SlotMap::default();
        map.merge(&[view("A1:0-9")]);
        map.merge(&[view("A1:0-8")]);
        assert_eq!(owners(&map, &[9]), "A");
    }

    #[test]
    fn a_moved_slot_stays_at_its_new_node_until_a_later_epoch() {
        let mut map = SlotMap::default();
        map.merge(&[view("A1:0-9 B2:10-19 +8")]);
        map.move_slot(5, &at("B:1"));
        assert_eq!(owners(&map, &[4, 5, 6]), "ABA");
        map.merge(&[view("A1:0-9 B2:10-19 C3:5-5 +8")]);
        assert_eq!(owners(&map, &[4, 5, 6]), "ACA");
    }
}
