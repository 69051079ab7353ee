//! What a connection knows about its server's ability to keep a mark.
//!
//! The knowledge comes from `INFO`. The checks read it when the connection opens, and after that
//! only at-most-once calls do, in the same round trip as one of their own requests. An idle process
//! therefore sends nothing, and a busy one reads `INFO` about twice a second.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use redis::{RedisError, Value};

use super::connection::Connection;
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::builtin::hazard::Hazard;
use crate::builtin::redis::protocol::command::Command;
use crate::builtin::redis::protocol::error_reply::code_of;
use crate::builtin::redis::protocol::info::{Followers, Info};
use crate::builtin::{Result, ServerCheck};
use crate::store::StoreError;

/// How long a reading is trusted. One call renews it halfway, so that the others don't have to.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The state of a server, as seen over one connection.
#[derive(Default)]
pub(crate) struct Survey {
    reading: Mutex<Option<Reading>>,
    /// The number of replicas that have to confirm a mark. A reading only ever raises it. A replica
    /// may have left because it was promoted, so only a `WAIT` that has timed out lowers it.
    followers: AtomicU32,
    /// The number of new replicas that haven't answered a `WAIT`, and must be loading a snapshot.
    loading: AtomicU32,
    /// Whether the server turned out not to implement `WAIT`.
    pub(crate) lacks_wait: AtomicBool,
    /// Whether the server was a replica when it last reported its role.
    pub(super) is_replica: AtomicBool,
}

/// The outcome of one `INFO`.
struct Reading {
    sent: Time,
    is_being_renewed: bool,
    /// Set if the server provably loses marks.
    refusal: Option<StoreError>,
}

impl Survey {
    /// Records the replicas that `INFO` has listed.
    pub(crate) fn observe(&self, Followers { proven, new }: Followers) {
        // Wait once for a new replica, because that is the only way to tell whether it is ready.
        let loading = self.loading.fetch_min(new, Ordering::Relaxed);
        let expected = proven + new.saturating_sub(loading);
        self.followers.fetch_max(expected, Ordering::Relaxed);
    }

    /// Records the replicas that `INFO` has listed just after a `WAIT`.
    pub(crate) fn observe_after_wait(&self, Followers { proven, new }: Followers) {
        self.loading.store(new, Ordering::Relaxed);
        self.followers.store(proven, Ordering::Relaxed);
    }
}

impl Connection {
    /// Reads `INFO`, and updates the survey. Returns an empty text if the server hides its settings.
    pub(crate) async fn read_survey(&self, timeout: Duration) -> Result<String> {
        let sent = Time::now();
        let text = self.info_in(self.send(&Command::new("INFO"), timeout).await)?;
        let info = Info(&text);

        let survey = &self.survey;
        survey.observe(info.followers());
        if info.field("role").is_some() {
            for flag in [&survey.is_replica, &self.endpoint.was_replica] {
                flag.store(info.is_replica(), Ordering::Relaxed);
            }
        }

        let skipped = &self.endpoint.setup.config.skipped_checks;
        let refusal = Hazard::refusal(&info.hazards(self.endpoint.is_local), skipped).err();
        *survey.reading.lock() = Some(Reading {
            sent,
            is_being_renewed: false,
            refusal,
        });
        Ok(text)
    }

    /// Returns the text of a reply to `INFO`, which is empty if the server doesn't allow the command.
    pub(crate) fn info_in(&self, reply: Result<Value, RedisError>) -> Result<String> {
        match reply {
            Ok(reply) => Ok(self.text(&reply).unwrap_or_default()),
            Err(error) if is_unavailable(&error) => Ok(String::new()),
            Err(error) => Err(self.explain(error).nothing_done()),
        }
    }

    /// Returns whether the last reading, however old, found a server that keeps its marks.
    pub(crate) fn seems_safe(&self) -> bool {
        let reading = self.survey.reading.lock();
        reading.as_ref().is_some_and(|it| it.refusal.is_none())
    }

    /// Fails if the last reading found a server that provably loses marks.
    pub(crate) fn ensure_safe(&self) -> Result<()> {
        let reading = self.survey.reading.lock();
        let refusal = reading.as_ref().and_then(|it| it.refusal.clone());
        refusal.map_or(Ok(()), Err)
    }

    /// Returns whether the caller has to call [`read_survey`](Self::read_survey) before it relies
    /// on the survey.
    pub(crate) fn is_survey_due(&self) -> bool {
        let mut reading = self.survey.reading.lock();
        let Some(reading) = &mut *reading else {
            return true;
        };

        let age = reading.sent.age();
        age >= MAX_AGE
            || age >= MAX_AGE / 2 && !std::mem::replace(&mut reading.is_being_renewed, true)
    }

    /// Returns whether another server could take over, so that a mark needs to be confirmed.
    pub(crate) fn needs_confirmation(&self) -> bool {
        if self.skips(ServerCheck::Replication) {
            return self.endpoint.setup.config.replica_acks > 0;
        }

        let primary = self.endpoint.primary.as_ref();
        self.replicas_to_await() > 0 || primary.is_some_and(|it| it.candidates() > 0)
    }

    /// Returns how many replicas have to confirm a mark.
    pub(crate) fn replicas_to_await(&self) -> u32 {
        match self.endpoint.setup.config.replica_acks {
            0 if self.survey.lacks_wait.load(Ordering::Relaxed) => 0,
            0 => self.survey.followers.load(Ordering::Relaxed),
            explicit => explicit,
        }
    }

    /// Returns whether the server has to pass [`ensure_primary`](Self::ensure_primary) before it
    /// grants a lock. The replicas in a cluster redirect every write.
    pub(crate) fn may_be_replica(&self) -> bool {
        self.survey.is_replica.load(Ordering::Relaxed)
            && !self.endpoint.setup.in_cluster
            && !self.skips(ServerCheck::Role)
    }

    /// Fails if the server is a replica that accepts writes. Its primary would never learn of a lock
    /// that it grants. A read-only replica passes, because it rejects the lock itself.
    pub(crate) async fn ensure_primary(&self, timeout: Duration) -> Result<()> {
        let text = self.read_survey(timeout).await?;
        if !self.may_be_replica() || Info(&text).field("slave_read_only") == Some("1") {
            return Ok(());
        }

        self.retire_as_demoted();
        Err(self.error_of_replica())
    }

    /// Returns the error for a request that needs a primary, but has reached a replica.
    pub(crate) fn error_of_replica(&self) -> StoreError {
        StoreError::transient(format!(
            "{} is a replica, so the callers that use its primary wouldn't see its locks; connect \
             to the primary",
            self.address()
        ))
    }

    pub(crate) fn skips(&self, check: ServerCheck) -> bool {
        self.endpoint.setup.config.skipped_checks.contains(&check)
    }
}

/// Returns whether `error` shows that a command isn't available to us. Proxies and managed services
/// each have their own message for that, so this is any error reply that doesn't describe a passing
/// state of the server.
pub(crate) fn is_unavailable(error: &RedisError) -> bool {
    let is_passing = |code| {
        let codes = ["BUSY", "LOADING", "MASTERDOWN", "NOAUTH", "UNBLOCKED"];
        codes.contains(&code)
    };
    code_of(error).is_some_and(|code| !is_passing(code))
}
