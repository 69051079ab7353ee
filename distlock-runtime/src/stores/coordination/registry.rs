//! What this store has written for each of its callers, or may have.

use std::collections::HashMap;
use std::time::Duration;

use super::{Node, bare_lock};
use crate::clock::Time;
use crate::store::{Lock, OwnedLock};
use crate::stores::Result;
use crate::sync::Mutex;

#[derive(Default)]
pub(super) struct Registry(Mutex<Records>);

#[derive(Default)]
struct Records {
    /// By key and token.
    records: HashMap<(String, String), Record>,
    /// The sum of their charges.
    used: usize,
}

#[derive(Clone, Default)]
pub(super) struct Record {
    /// The caller's node, as it was last seen.
    pub(super) node: Option<Node>,
    /// Whether the caller was told that it holds the lock by that node.
    pub(super) is_granted: bool,
    /// Since when a request that creates a node has had no answer.
    pub(super) doubt: Option<Time>,
    pub(super) written: Time,
    /// Until when the caller may have a use for a node, whenever it was written.
    pub(super) keep_until: Time,
    timeout: Duration,
    ttl: Duration,
    /// The attempts that haven't ended. One that is stalled may still create a node, so its record
    /// stays.
    attempts: usize,
    charge: Option<usize>,
}

/// Keeps a record while an attempt exists.
pub(super) struct AttemptGuard<'a> {
    registry: &'a Registry,
    lock: &'a Lock<'a>,
}

impl Drop for AttemptGuard<'_> {
    fn drop(&mut self) {
        self.registry
            .change(self.lock, |record| record.attempts -= 1);
    }
}

impl Record {
    pub(super) fn is_expired(&self, now: Time) -> bool {
        let ttl = self
            .node
            .as_ref()
            .map(|node| node.entry.ttl)
            .unwrap_or_default();
        now >= self.keep_until.max(self.written.saturating_add(ttl))
    }

    pub(super) fn granted(&self) -> Option<&Node> {
        self.node.as_ref().filter(|_| self.is_granted)
    }

    pub(super) fn wrote(&mut self, node: Node) {
        self.node = Some(node);
        self.written = Time::now();
    }

    /// Notes the node that a read has found. Another one than before wasn't granted.
    pub(super) fn found(&mut self, node: Option<&Node>) {
        self.is_granted &= self
            .node
            .as_ref()
            .zip(node)
            .is_some_and(|(known, found)| known.is_same(found));
        self.node = node.cloned();
    }

    /// Notes what a renewal has made of a node, unless a new attempt has replaced that meanwhile.
    pub(super) fn renewed(&mut self, old: &Node, new: Option<Node>) {
        if self.node.as_ref().is_some_and(|known| known.is_same(old)) {
            match new {
                Some(new) => self.wrote(new),
                None => self.clear_node(),
            }
        }
    }

    /// Notes that the nodes of an expired record are gone. A record that has to stay is looked at
    /// again after its ttl.
    pub(super) fn cleaned(&mut self, now: Time) {
        self.keep_until = now.saturating_add(self.ttl);
    }

    pub(super) fn clear_node(&mut self) {
        self.node = None;
        self.is_granted = false;
    }
}

impl Registry {
    pub(super) fn get(&self, lock: &Lock<'_>) -> Option<Record> {
        self.0.lock().records.get(&id(lock)).cloned()
    }

    /// Keeps a caller's node from being cleaned up for a ttl, which outlasts any lease that begins
    /// now. Returns the record so far.
    pub(super) fn begin<'a>(&'a self, lock: &'a Lock<'a>) -> (AttemptGuard<'a>, Record) {
        let mut state = self.0.lock();
        let record = state.records.entry(id(lock)).or_default();
        record.keep_until = Time::after(lock.ttl);
        record.timeout = lock.timeout;
        record.ttl = lock.ttl;
        record.attempts += 1;
        (
            AttemptGuard {
                registry: self,
                lock,
            },
            record.clone(),
        )
    }

    /// Ends what [`begin`](Self::begin) has begun. The record goes if nothing can be in the store.
    pub(super) fn end(&self, attempt: AttemptGuard<'_>) {
        let lock = attempt.lock;
        drop(attempt);
        self.remove_if(lock, |record| {
            if record.doubt.is_none() {
                record.keep_until = Time::default();
            }
            record.doubt.is_none() && record.node.is_none()
        });
    }

    /// Notes that a node is about to be created. `charge` gets the used part of the budget. Returns
    /// the doubt so far.
    pub(super) fn begin_create(
        &self,
        lock: &Lock<'_>,
        charge: impl FnOnce(usize) -> Result<usize>,
    ) -> Result<Option<Time>> {
        let Records { records, used } = &mut *self.0.lock();
        let now = Time::now();
        let record = records.entry(id(lock)).or_default();
        if record.charge.is_none() {
            *used += *record.charge.insert(charge(*used)?);
        }
        record.keep_until = now.saturating_add(lock.ttl);
        record.timeout = lock.timeout;
        let before = record.doubt;
        record.doubt = before.or(Some(now));
        Ok(before)
    }

    /// Changes a record, unless a release has removed it meanwhile.
    pub(super) fn change(&self, lock: &Lock<'_>, change: impl FnOnce(&mut Record)) {
        if let Some(record) = self.0.lock().records.get_mut(&id(lock)) {
            change(record);
        }
    }

    pub(super) fn remove_if(&self, lock: &Lock<'_>, is_over: impl FnOnce(&mut Record) -> bool) {
        let mut state = self.0.lock();
        let id = id(lock);
        let may_go = |record: &mut Record| is_over(record) && record.attempts == 0;
        if state.records.get_mut(&id).is_some_and(may_go)
            && let Some(record) = state.records.remove(&id)
        {
            state.used -= record.charge.unwrap_or(0);
        }
    }

    /// The keys, tokens and timeouts of some records.
    pub(super) fn select(&self, is_wanted: impl Fn(&Record) -> bool) -> Vec<OwnedLock> {
        let state = self.0.lock();
        let wanted = state.records.iter().filter(|(_, record)| is_wanted(record));
        wanted
            .map(|((key, token), record)| OwnedLock::new(&bare_lock(key, token, record.timeout)))
            .collect()
    }

    /// The timeout of any caller that waits.
    pub(super) fn timeout_of_a_waiter(&self) -> Option<Duration> {
        let waits = |record: &&Record| record.node.as_ref().is_some_and(|node| node.entry.waits());
        self.0
            .lock()
            .records
            .values()
            .find(waits)
            .map(|record| record.timeout)
    }
}

fn id(lock: &Lock<'_>) -> (String, String) {
    (lock.key.to_owned(), lock.token.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stores::coordination::Entry;

    /// A call with several keys acquires them again while the watchdog renews them.
    #[test]
    fn an_attempt_and_a_renewal_keep_each_others_grant() {
        let node = |created| {
            Node::new(
                "a".to_owned(),
                Entry::holding(&Lock::new("k", "t", Duration::ZERO)),
                created,
                created,
            )
        };
        let mut record = Record {
            node: Some(node(2)),
            is_granted: true,
            ..Record::default()
        };
        record.found(Some(&node(2)));
        record.renewed(&node(1), None);
        record.renewed(&node(1), Some(node(1)));
        assert_eq!(record.granted().map(|node| node.created), Some(2));
        record.found(Some(&node(3)));
        assert!(record.granted().is_none());
    }
}
