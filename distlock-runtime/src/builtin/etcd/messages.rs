//! The protobuf messages of etcd's v3 API, reduced to the fields that distlock uses.
//!
//! A `oneof` is declared as a set of optional fields, which has the same wire format. `()` stands
//! in for a message if distlock uses none of its fields. `i64` stands in for a message whose first
//! field is a number, such as the length in seconds of a lease to grant, or the ID of a lease to
//! revoke or look up.

use std::time::Duration;

use prost::Message;

/// etcd's `ResponseHeader`.
#[derive(Clone, Message)]
pub(super) struct Header {
    #[prost(int64, tag = "3")]
    revision: i64,
}

#[derive(Message)]
pub(super) struct KeyValue {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
    #[prost(int64, tag = "2")]
    pub(super) create_revision: i64,
    #[prost(int64, tag = "3")]
    pub(super) mod_revision: i64,
    /// The number of times that the key has been written.
    #[prost(int64, tag = "4")]
    pub(super) version: i64,
    #[prost(bytes = "vec", tag = "5")]
    pub(super) value: Vec<u8>,
    #[prost(int64, tag = "6")]
    pub(super) lease: i64,
}

/// The keys from `key` up to, but not including, `end`. With an empty `end`, only `key`.
///
/// This serves as `RangeRequest`, `DeleteRangeRequest` and `WatchCreateRequest`, whose first two
/// fields are the same.
#[derive(Clone, Message)]
pub(super) struct Range {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) end: String,
    /// `limit`, `revision` and `keys_only` apply only to reads.
    #[prost(int64, tag = "3")]
    pub(super) limit: i64,
    #[prost(int64, tag = "4")]
    pub(super) revision: i64,
    #[prost(bool, tag = "8")]
    pub(super) keys_only: bool,
    /// Only for watches.
    #[prost(int32, repeated, tag = "5")]
    pub(super) filters: Vec<i32>,
}

/// etcd's `RangeResponse`.
#[derive(Message)]
struct Ranged {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

#[derive(Clone, Message)]
pub(super) struct Put {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    value: String,
    #[prost(int64, tag = "3")]
    pub(super) lease: i64,
}

/// etcd's `DeleteRangeResponse`.
#[derive(Message)]
pub(super) struct Deleted {
    #[prost(int64, tag = "2")]
    pub(super) count: i64,
}

/// A test that each key in a range has a given `mod_revision`, or a given value. A missing key has
/// the revision 0, and no value.
#[derive(Clone, Message)]
pub(super) struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(string, tag = "3")]
    key: String,
    #[prost(int64, optional, tag = "6")]
    mod_revision: Option<i64>,
    #[prost(string, optional, tag = "7")]
    value: Option<String>,
    #[prost(string, tag = "64")]
    end: String,
}

/// etcd's `RequestOp`. Exactly one field is set.
#[derive(Clone, Message)]
pub(super) struct Op {
    #[prost(message, optional, tag = "1")]
    range: Option<Range>,
    #[prost(message, optional, tag = "2")]
    put: Option<Put>,
    #[prost(message, optional, tag = "3")]
    delete: Option<Range>,
    #[prost(message, optional, tag = "4")]
    txn: Option<Txn>,
}

/// etcd's `TxnRequest`. If all comparisons hold, `success` runs, and otherwise `failure`.
#[derive(Clone, Message)]
pub(super) struct Txn {
    #[prost(message, repeated, tag = "1")]
    pub(super) compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    pub(super) success: Vec<Op>,
    #[prost(message, repeated, tag = "3")]
    failure: Vec<Op>,
}

/// etcd's `ResponseOp`.
#[derive(Message)]
pub(super) struct OpAnswer {
    #[prost(message, optional, tag = "1")]
    range: Option<Ranged>,
    #[prost(message, optional, tag = "3")]
    pub(super) delete: Option<Deleted>,
    #[prost(message, optional, tag = "4")]
    txn: Option<TxnAnswer>,
}

/// etcd's `TxnResponse`, with one reply for each operation that has run.
#[derive(Message)]
pub(super) struct TxnAnswer {
    #[prost(message, optional, tag = "1")]
    pub(super) header: Option<Header>,
    #[prost(bool, tag = "2")]
    pub(super) succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    pub(super) answers: Vec<OpAnswer>,
}

/// etcd's `LeaseGrantResponse`.
#[derive(Message)]
pub(super) struct Granted {
    #[prost(int64, tag = "2")]
    pub(super) id: i64,
}

/// etcd's `LeaseTimeToLiveRequest`.
#[derive(Message)]
pub(super) struct LeaseLookup {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
    #[prost(bool, tag = "2")]
    pub(super) with_keys: bool,
}

/// etcd's `LeaseTimeToLiveResponse`.
#[derive(Message)]
pub(super) struct TimeToLive {
    #[prost(int64, tag = "3")]
    pub(super) seconds: i64,
    /// The length of the lease in seconds, or 0 if there is no such lease.
    #[prost(int64, tag = "4")]
    pub(super) granted: i64,
    #[prost(bytes = "vec", repeated, tag = "5")]
    pub(super) keys: Vec<Vec<u8>>,
}

/// etcd's `StatusResponse`.
#[derive(Message)]
pub(super) struct Status {
    #[prost(string, tag = "2")]
    pub(super) version: String,
}

/// etcd's `MemberListResponse`.
#[derive(Message)]
pub(super) struct Members {
    #[prost(message, repeated, tag = "2")]
    pub(super) members: Vec<Member>,
}

#[derive(Message)]
pub(super) struct Member {
    #[prost(bool, tag = "5")]
    pub(super) is_learner: bool,
}

/// etcd's `AlarmResponse`.
#[derive(Message)]
pub(super) struct Alarms {
    #[prost(message, repeated, tag = "2")]
    pub(super) alarms: Vec<()>,
}

/// etcd's `AuthenticateRequest`.
#[derive(Message)]
#[prost(skip_debug)]
pub(super) struct Authenticate {
    #[prost(string, tag = "1")]
    pub(super) user: String,
    #[prost(string, tag = "2")]
    pub(super) password: String,
}

/// etcd's `AuthenticateResponse`.
#[derive(Message)]
#[prost(skip_debug)]
pub(super) struct Authenticated {
    #[prost(string, tag = "2")]
    pub(super) token: String,
}

#[derive(Message)]
pub(super) struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    create: Option<Range>,
}

/// etcd's `WatchResponse`. The events aren't decoded, because a waiter reads the key anyway.
#[derive(Message)]
pub(super) struct Watched {
    #[prost(bool, tag = "4")]
    pub(super) canceled: bool,
}

impl Range {
    pub(super) fn of(key: String) -> Range {
        Range {
            key,
            ..Range::default()
        }
    }

    pub(super) fn between(key: String, end: String) -> Range {
        Range {
            key,
            end,
            ..Range::default()
        }
    }

    pub(super) fn has_revision(self, mod_revision: i64) -> Compare {
        const MOD: i32 = 2;
        Compare {
            target: MOD,
            key: self.key,
            end: self.end,
            mod_revision: Some(mod_revision),
            value: None,
        }
    }

    pub(super) fn has_value(self, value: String) -> Compare {
        const VALUE: i32 = 3;
        Compare {
            target: VALUE,
            key: self.key,
            end: self.end,
            mod_revision: None,
            value: Some(value),
        }
    }

    pub(super) fn get(self) -> Op {
        Op {
            range: Some(self),
            ..Op::default()
        }
    }

    pub(super) fn delete(self) -> Op {
        Op {
            delete: Some(self),
            ..Op::default()
        }
    }

    /// Returns a request to watch this range. `filters` names the kinds of events to leave out.
    pub(super) fn watch(self, filters: Vec<i32>) -> WatchRequest {
        WatchRequest {
            create: Some(Range { filters, ..self }),
        }
    }
}

impl Op {
    pub(super) fn put(key: String, value: String, lease: i64) -> Op {
        Op {
            put: Some(Put { key, value, lease }),
            ..Op::default()
        }
    }

    /// Returns a nested transaction.
    pub(super) fn when(compare: Vec<Compare>, success: Vec<Op>, failure: Vec<Op>) -> Op {
        Op {
            txn: Some(Txn {
                compare,
                success,
                failure,
            }),
            ..Op::default()
        }
    }

    /// Returns this operation's put, or the puts in the `success` branch of its nested transaction.
    pub(super) fn puts(&mut self) -> impl Iterator<Item = &mut Put> {
        let nested = self
            .txn
            .iter_mut()
            .flat_map(|txn| &mut txn.success)
            .filter_map(|op| op.put.as_mut());
        self.put.iter_mut().chain(nested)
    }
}

impl Txn {
    /// Returns an unconditional transaction.
    pub(super) fn of(success: Vec<Op>) -> Txn {
        Txn {
            success,
            ..Txn::default()
        }
    }

    /// Returns a transaction that runs `success` only if `compare` holds.
    pub(super) fn when(compare: Compare, success: Vec<Op>) -> Txn {
        Txn {
            compare: vec![compare],
            ..Txn::of(success)
        }
    }
}

impl TimeToLive {
    /// Returns an upper bound for the lease's remaining time, which etcd rounds down.
    ///
    /// Returns `None` for a lease that is gone, because its result has just been replaced or has
    /// expired. Guessing a short time would make a new mark look old.
    pub(super) fn at_most(&self) -> Option<Duration> {
        let seconds = u64::try_from(self.seconds).ok()?;
        Some(Duration::from_secs(seconds + 1))
    }

    /// Returns a lower bound on the time since the lease was granted. A leader election resets this
    /// age.
    pub(super) fn age(&self) -> Duration {
        // etcd rounds the remaining time down.
        let seconds = self.granted.saturating_sub(self.seconds).saturating_sub(1);
        Duration::from_secs(seconds.max(0).unsigned_abs())
    }
}

impl TxnAnswer {
    /// Takes the keys read by the operation at `index`. Returns no keys if that operation wasn't a
    /// read.
    pub(super) fn take_range(&mut self, index: usize) -> Vec<KeyValue> {
        self.answers
            .get_mut(index)
            .and_then(|answer| answer.range.take())
            .unwrap_or_default()
            .kvs
    }

    /// Takes the reply to the nested transaction at `index`. If there is no such transaction,
    /// returns an empty reply with `succeeded` set to `false`.
    pub(super) fn take_nested(&mut self, index: usize) -> TxnAnswer {
        self.answers
            .get_mut(index)
            .and_then(|answer| answer.txn.take())
            .unwrap_or_default()
    }

    /// Returns the store's revision after the transaction.
    pub(super) fn revision(&self) -> i64 {
        self.header.as_ref().map_or(0, |header| header.revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remaining_time_of_a_missing_lease_is_unknown() {
        let reply = |seconds| TimeToLive {
            seconds,
            ..TimeToLive::default()
        };
        assert_eq!(reply(0).at_most(), Some(Duration::from_secs(1)));
        assert_eq!(reply(-1).at_most(), None);
    }
}
