//! Checks that fencing tokens protect data: reads and fenced writes are linearizable, and no write
//! with a stale token is accepted.
//!
//! A *register* is a value on a Redis server that is excluded from fault injection. Lock holders
//! write it with `FencingToken::REDIS_SET`, and workers also read it without a lock. Each key gets
//! a new register each second (`<key>@<second>`), which keeps the histories short enough to search.
//! All registers of a key share the record of the last accepted fencing token.
//!
//! The check reads the journal's `write`, `wrote`, `read` and `was` lines.
//!
//! # Rules
//!
//! 1. The operations on a register can be put in a sequence in which each one takes effect between
//!    its request and its reply, and returns the same reply as the [`Register`] model. An operation
//!    that got no reply may take effect at any time after its request, or not at all.
//! 2. Once a write to a key has been confirmed, any later write with a lower token must be
//!    rejected. This rule applies across all of the key's registers.
//!
//! # Tolerated cases
//!
//! A violation is never tolerated, whatever faults were injected. However, the model only tracks
//! one register at a time, so it can't verify every rejection. If a higher token was sent to
//! another register of the same key before a write was rejected, the check assumes that the
//! rejection was correct ([`Reply::Superseded`]). The report doesn't count these rejections.
//!
//! # Blind spots
//!
//! This check doesn't verify that the lock issues its fencing tokens in order, because the
//! `REDIS_SET` script rejects a low token even if the lock issued it by mistake. The `fences` check
//! covers that.

use std::collections::BTreeMap;

use super::{Promise, Violation};
use crate::history::{Event, What};
use crate::timestamp::Timestamp;

/// The sequential model of a fenced register: its last accepted token and value, both 0 at first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Register {
    fence: u64,
    value: u64,
}

/// A request to a register.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Request {
    Write { fence: u64, value: u64 },
    Read,
}

/// A register's reply.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Reply {
    Wrote(bool),
    /// A rejected write that may be explained by a higher token that was sent to another register
    /// of the same key.
    Superseded,
    Was(u64),
}

/// A write or a read. Its request and reply are identified by their positions in the sorted event
/// list rather than by timestamps.
struct Operation {
    sent: usize,
    asked: Request,
    answer: Option<(usize, Reply)>,
}

impl Register {
    /// Applies a request to the model, and returns the model's reply.
    fn invoke(&mut self, asked: &Request) -> Reply {
        match *asked {
            Request::Write { fence, .. } if fence < self.fence => Reply::Wrote(false),
            Request::Write { fence, value } => {
                *self = Register { fence, value };
                Reply::Wrote(true)
            }
            Request::Read => Reply::Was(self.value),
        }
    }

    /// Applies an operation to the model, and returns whether the recorded reply matches. An
    /// operation without a reply always matches.
    fn apply(&mut self, operation: &Operation) -> bool {
        match &operation.answer {
            Some((_, Reply::Superseded)) => true,
            Some((_, answered)) => self.invoke(&operation.asked) == *answered,
            None => {
                self.invoke(&operation.asked);
                true
            }
        }
    }
}

/// Checks both rules. Returns the number of writes and reads, and the violations.
pub(super) fn check(events: &[Event]) -> (usize, Vec<Violation>) {
    // Maps each register to its operations and the timestamp of the first one.
    let mut histories: BTreeMap<&str, (Vec<Operation>, Timestamp)> = BTreeMap::new();
    // Maps each worker to its request that is still waiting for a reply.
    let mut pending: BTreeMap<&str, Pending<'_>> = BTreeMap::new();
    let mut tokens = Tokens::default();
    let (mut count, mut violations) = (0, Vec::new());
    for (position, event) in events.iter().enumerate() {
        let (register, asked) = match &event.what {
            What::Write {
                register,
                fence,
                value,
            } => {
                tokens.asked(register, *fence);
                (
                    register,
                    Request::Write {
                        fence: *fence,
                        value: *value,
                    },
                )
            }
            What::Read { register } => (register, Request::Read),
            What::Wrote(_) | What::Was(_) => {
                let Some(pending) = pending.remove(&*event.who) else {
                    continue;
                };
                violations.extend(tokens.answered(event, &pending));
                if let Some((history, _)) = histories.get_mut(pending.register) {
                    history[pending.number].answer =
                        Some((position, tokens.answer(event, &pending)));
                }
                continue;
            }
            _ => continue,
        };
        let (history, _) = histories.entry(register).or_insert((Vec::new(), event.at));
        let fence = if let Request::Write { fence, .. } = asked {
            fence
        } else {
            0
        };
        let accepted = tokens
            .accepted
            .get(key_of(register))
            .copied()
            .unwrap_or_default();
        pending.insert(
            &event.who,
            Pending {
                register,
                number: history.len(),
                fence,
                accepted,
            },
        );
        history.push(Operation {
            sent: position,
            asked,
            answer: None,
        });
        count += 1;
    }
    let unserializable = histories.iter().filter(|(_, (history, _))| {
        !is_linearizable(&Register::default(), &Vec::from_iter(history))
    });
    violations.extend(unserializable.map(|(register, (_, at))| Violation {
        promise: Promise::Registers,
        what: format!("what was written to the register `{register}` is not linearizable"),
        key: key_of(register).to_owned(),
        at: *at,
    }));
    (count, violations)
}

/// Returns whether the operations have a valid order (Wing and Gong's algorithm). They must be
/// sorted by `sent`.
///
/// An operation may come first if no other operation was answered before it was sent. An operation
/// without a reply may also be left out.
fn is_linearizable(register: &Register, operations: &[&Operation]) -> bool {
    let answers = operations
        .iter()
        .filter_map(|operation| operation.answer.as_ref());
    let Some(first_answer) = answers.map(|(position, _)| *position).min() else {
        return true;
    };
    for (index, first) in operations
        .iter()
        .enumerate()
        .take_while(|(_, operation)| operation.sent < first_answer)
    {
        let mut register = register.clone();
        if register.apply(first)
            && is_linearizable(
                &register,
                &[&operations[..index], &operations[index + 1..]].concat(),
            )
        {
            return true;
        }
    }
    false
}

/// A write or a read that has no reply yet.
struct Pending<'a> {
    register: &'a str,
    /// The operation's index in its register's history.
    number: usize,
    /// The fencing token of a write, or 0 for a read.
    fence: u64,
    /// The highest fencing token that was known to be accepted for the key when this request was
    /// sent.
    accepted: u64,
}

/// The fencing tokens of each key, across all its registers.
#[derive(Default)]
struct Tokens<'a> {
    /// The highest accepted token, by key.
    accepted: BTreeMap<&'a str, u64>,
    /// The highest token sent to each register, grouped by key. Any of these may have been
    /// accepted.
    sent: BTreeMap<&'a str, BTreeMap<&'a str, u64>>,
}

impl<'a> Tokens<'a> {
    /// Records the fencing token of an outgoing write.
    fn asked(&mut self, register: &'a str, fence: u64) {
        let sent = self
            .sent
            .entry(key_of(register))
            .or_default()
            .entry(register)
            .or_default();
        *sent = fence.max(*sent);
    }

    /// Records the fencing token of an accepted write. Returns a violation if a higher token was
    /// known to be accepted for the same key before the write was sent.
    fn answered(&mut self, event: &Event, pending: &Pending<'a>) -> Option<Violation> {
        if event.what != What::Wrote(true) {
            return None;
        }
        let key = key_of(pending.register);
        let accepted = self.accepted.entry(key).or_default();
        *accepted = pending.fence.max(*accepted);
        let what = format!(
            "a write to `{key}` with the token {} was taken after one with {}",
            pending.fence, pending.accepted
        );
        let violation = Violation {
            promise: Promise::Registers,
            what,
            key: key.to_owned(),
            at: event.at,
        };
        (pending.fence < pending.accepted).then_some(violation)
    }

    /// Converts a `wrote` or `was` line to a `Reply`, for comparison with the model.
    fn answer(&self, event: &Event, pending: &Pending<'a>) -> Reply {
        match event.what {
            What::Was(value) => Reply::Was(value),
            What::Wrote(true) => Reply::Wrote(true),
            _ => {
                let sent = self
                    .sent
                    .get(key_of(pending.register))
                    .into_iter()
                    .flatten();
                let mut others = sent.filter(|(register, _)| **register != pending.register);
                if others.any(|(_, fence)| *fence > pending.fence) {
                    Reply::Superseded
                } else {
                    Reply::Wrote(false)
                }
            }
        }
    }
}

/// Extracts the key from a register's name.
fn key_of(register: &str) -> &str {
    register.split('@').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::read;

    fn is_wrong(journal: &str) -> bool {
        let (count, violations) = check(&read(journal));
        assert!(count > 0);
        !violations.is_empty()
    }

    #[test]
    fn a_valid_sequential_history_passes() {
        assert!(!is_wrong(
            "1 a write k@1 5 10\n2 a wrote 1\n3 b read k@1\n4 b was 10\n5 b write k@1 4 11\n6 b wrote 0\n"
        ));
    }

    #[test]
    fn an_accepted_stale_write_is_a_violation() {
        assert!(is_wrong(
            "1 a write k@1 5 10\n2 a wrote 1\n5 b write k@1 4 11\n6 b wrote 1\n"
        ));
    }

    #[test]
    fn a_stale_read_is_a_violation() {
        assert!(is_wrong(
            "1 a write k@1 5 10\n2 a wrote 1\n3 a write k@1 6 12\n4 a wrote 1\n5 b read k@1\n6 b was 10\n"
        ));
    }

    #[test]
    fn concurrent_writes_may_apply_in_any_order_but_reads_must_agree() {
        let writes = "1 a write k@1 5 10\n2 b write k@1 5 11\n3 a wrote 1\n4 b wrote 1\n5 c read k@1\n6 c was 10\n";
        assert!(!is_wrong(writes));
        assert!(is_wrong(&format!("{writes}7 c read k@1\n8 c was 11\n")));
    }

    #[test]
    fn an_unanswered_write_may_or_may_not_have_been_applied() {
        assert!(!is_wrong("1 a write k@1 5 10\n3 b read k@1\n4 b was 10\n"));
        assert!(!is_wrong("1 a write k@1 5 10\n3 b read k@1\n4 b was 0\n"));
    }

    /// The clients write to a new Redis value each second, but all values that one lock protects
    /// share the record of the last accepted fencing token.
    #[test]
    fn fencing_tokens_are_compared_across_all_values_that_one_lock_protects() {
        assert!(is_wrong(
            "1 a write k@1 6 10\n2 a wrote 1\n5 b write k@2 5 11\n6 b wrote 1\n"
        ));
        assert!(!is_wrong(
            "1 a write k@1 6 10\n2 a wrote 1\n5 b write k@2 5 11\n6 b wrote 0\n"
        ));
        assert!(!is_wrong(
            "1 a write k@1 6 10\n5 b write k@2 5 11\n6 b wrote 1\n7 a wrote 1\n"
        ));
        assert!(is_wrong(
            "1 a write k@1 4 10\n2 a wrote 1\n5 b write k@2 5 11\n6 b wrote 0\n"
        ));
    }
}
