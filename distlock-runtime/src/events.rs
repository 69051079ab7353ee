//! What distlock logs, counts and tells a listener, in one place. So fields have the same names
//! everywhere: `key`, `token`, `ttl`, `attempt`, `result`, and for a shared lock `kind` and
//! `permits`.
//!
//! Levels: debug for what is usual, info for duplicates and for what works again, warn for what was
//! refused or is late, error for a lost lock.

mod context;
mod failures;
#[cfg(feature = "idempotent")]
mod jobs;
mod listener;
mod mistakes;
mod revocation;
#[cfg(feature = "metrics")]
mod meters;

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use tracing::{debug, error, field, info, warn};

pub(crate) use self::context::{CallContext, ShownKeys};
pub(crate) use self::failures::{FailureLog, OutageLog, not_connected};
#[cfg(feature = "idempotent")]
pub(crate) use self::jobs::{JobLog, Outcome};
pub(crate) use self::listener::{Callback, Listener};
pub use self::listener::{LockEvent, LockEventKind};
pub(crate) use self::mistakes::{
    lock_order, not_run, polled_after_its_end, prefix_cleaned, prefix_ignored,
};
pub(crate) use self::revocation::revoked;
use crate::key::{Key, Keys, encode_hash_tag};
use crate::store::{LockMode, Refusal, Released, StoreError};
use crate::token::Token;
use crate::{FencingToken, LockError, LostReason, Mode};

/// The locks that an event is about.
#[derive(Clone, Copy)]
pub(crate) struct Reporter<'a> {
    pub(crate) context: &'a CallContext,
    pub(crate) keys: &'a Keys,
    pub(crate) token: &'a Token,
    pub(crate) mode: LockMode,
    pub(crate) ttl: Duration,
    pub(crate) result_key: Option<&'a Key>,
    pub(crate) at_most_once: bool,
}

macro_rules! event {
    ($level:ident, $reporter:expr, $result:expr, { $($fields:tt)* }, $($text:tt)+) => {
        for key in $reporter.keys.iter() {
            $level!(
                target: "distlock",
                parent: &$reporter.context.span,
                key = &*$reporter.context.shown.in_event(key.as_str()),
                token = $reporter.token.as_str(),
                ttl = ?$reporter.ttl,
                kind = $reporter.kind(),
                permits = $reporter.permits(),
                attempt = $reporter.context.attempts(),
                result = $result,
                $($fields)*
                $($text)+
            );
        }
    };
}

impl Reporter<'_> {
    pub(crate) fn acquired(self, fencing_token: Option<FencingToken>) {
        self.context.answered();
        event!(
            debug,
            self,
            "acquired",
            { fencing_token = fencing_token.map(u64::from), },
            "lock acquired"
        );
        self.emit(|| LockEventKind::Acquired {
            waited: self.context.waited(),
            fencing_token,
        });
    }

    /// A call of this process has left the lock to the next one.
    pub(crate) fn passed_on(self) {
        event!(
            debug,
            self,
            "passed on",
            {},
            "lock passed on within the process"
        );
    }

    /// A call uses the lock that its task holds already.
    pub(crate) fn nested(self) {
        event!(
            debug,
            self,
            "nested",
            {},
            "the calling task already holds the lock"
        );
        self.emit(|| LockEventKind::Nested);
    }

    /// The call has found a saved result. It returns that, or else an error, since it can't be
    /// used.
    pub(crate) fn replayed(self, error: Option<&LockError>) {
        let waited = self.context.waited();
        if let Some(error) = error {
            let text = match error {
                LockError::DifferentRequest { .. } => {
                    "the saved result belongs to another request; the function didn't run"
                }
                _ => {
                    "the work was done before, but its saved result can't be read; the function \
                     didn't run"
                }
            };
            if self.context.has_other_fingerprint() {
                event!(info, self, "not replayed", {}, "{text}");
            } else {
                event!(warn, self, "not replayed", {}, "{text}");
            }
            return self.gave_up(error, waited);
        }
        event!(
            debug,
            self,
            "replayed",
            {},
            "the work was done before; its saved result is returned"
        );
        self.emit(|| LockEventKind::Replayed { waited });
    }

    fn gave_up(self, error: &LockError, waited: Duration) {
        self.emit(|| LockEventKind::GaveUp {
            error: error.to_string(),
            reason: error.label(),
            waited,
        });
    }

    /// An idempotent call was dropped while its function ran.
    pub(crate) fn dropped(self) {
        self.emit(|| LockEventKind::Dropped {});
        event!(
            warn,
            self,
            "dropped",
            {},
            "an idempotent call was dropped while its function ran, so the next call may repeat \
             the work; set `on_drop = finish`, and call `shutdown` before the runtime ends"
        );
    }

    /// Reports what a call with `at_most_once` has done about a doubt.
    #[cfg(feature = "idempotent")]
    pub(crate) fn doubt(self, outcome: &'static str, text: &str) {
        self.emit(|| LockEventKind::InDoubt { outcome });
        event!(warn, self, "in doubt", { outcome, }, "{text}");
    }

    /// The store has kept refusing a result.
    pub(crate) fn saving_refused(self, error: &StoreError, has_tombstone: bool) {
        if has_tombstone {
            self.result_unusable(&self.redact(error));
        } else {
            self.result_lost(&self.redact(error));
        }
    }

    /// The store knows that the work is done, but has no result to replay.
    pub(crate) fn result_unusable(self, why: &str) {
        self.not_saved(&format!("{why}; further calls get an error"));
    }

    /// The store doesn't know that the work is done.
    pub(crate) fn result_lost(self, why: &str) {
        let consequence = if self.at_most_once {
            "the key is in doubt"
        } else {
            "the next call runs the function again"
        };
        self.not_saved(&format!("{why}; {consequence}"));
    }

    /// A result couldn't be saved yet.
    pub(crate) fn saving_failed(self, error: &StoreError) {
        let text = "the result of the call couldn't be saved, trying again";
        self.log_failure("not saved yet", error, None, text, text);
    }

    /// A result could not be saved, or not as it is.
    fn not_saved(self, why: &str) {
        self.emit(|| LockEventKind::NotSaved {
            reason: why.to_owned(),
        });
        event!(
            error,
            self,
            "not saved",
            {},
            "the result of the call can't be saved: {why}"
        );
    }

    pub(crate) fn refused(self, refusal: &Refusal, last: bool) {
        let Refusal {
            holder, remaining, ..
        } = refusal;
        // A caller that has only waited behind others of its process hasn't asked.
        if self.context.attempts() > 0 {
            self.emit(|| LockEventKind::Refused {
                holder: holder.clone(),
                remaining: *remaining,
            });
        }
        if last
            && self.result_key.is_some()
            && self.result_key == self.keys.iter().nth(refusal.index)
        {
            event!(
                info,
                self,
                "refused",
                { holder, ?remaining, },
                "lock refused: the same work is in progress"
            );
        } else if last {
            event!(warn, self, "refused", { holder, ?remaining, }, "lock refused: it is held");
        } else {
            event!(debug, self, "refused", { holder, ?remaining, }, "lock refused, trying again");
        }
    }

    pub(crate) fn failed(self, error: &StoreError) {
        self.emit(|| LockEventKind::Failed {
            error: error.to_string(),
        });
        let text = "request for the lock failed";
        self.log_failure("failed", error, None, text, text);
    }

    pub(crate) fn late_grant(self) {
        self.emit(|| LockEventKind::Failed {
            error: "it was granted after its lease had ended".to_owned(),
        });
        self.warn_within_budget("late", "lock granted after its lease had ended; not used");
    }

    /// The renewal was this much later than it was due.
    pub(crate) fn renewed(self, late: Duration, remaining: Duration) {
        self.context.answered();
        self.emit(|| LockEventKind::Renewed { late });
        event!(debug, self, "renewed", { ?remaining, }, "lease extended");
    }

    pub(crate) fn renewal_failed(self, error: &StoreError, remaining: Duration) {
        self.emit(|| LockEventKind::RenewalFailed {
            error: error.to_string(),
            remaining,
        });
        let warning = "renewal failed, trying again until the lease ends";
        self.log_failure("unknown", error, Some(remaining), warning, "renewal failed");
    }

    pub(crate) fn lost(self, reason: LostReason, held_for: Duration) {
        self.emit(|| LockEventKind::Lost { reason, held_for });
        event!(error, self, "lost", { ?reason, ?held_for, }, "lock lost: {reason}");
    }

    /// Every deployment stops a leader, so that is no error.
    pub(crate) fn leader_stopped(self, held_for: Duration) {
        self.emit(|| LockEventKind::Lost {
            reason: LostReason::Shutdown,
            held_for,
        });
        event!(
            warn,
            self,
            "lost",
            { reason = ?LostReason::Shutdown, ?held_for, },
            "the leader didn't return before the deadline of the shutdown; have it await \
             `lease.stopping()`"
        );
    }

    /// The lock isn't held any more, whatever became of it.
    pub(crate) fn ended(self, held_for: impl FnOnce() -> Duration) {
        self.emit(|| LockEventKind::Ended {
            held_for: held_for(),
        });
    }

    pub(crate) fn released(self, released: Released) {
        let result = if released.held {
            "released"
        } else {
            "not held"
        };
        event!(debug, self, result, {}, "lock released");
    }

    pub(crate) fn release_failed(self, error: &StoreError) {
        self.emit(|| LockEventKind::ReleaseFailed {
            error: error.to_string(),
        });
        let warning = "release failed, trying again until the key has expired";
        self.log_failure("unknown", error, None, warning, "release failed");
    }

    /// The watchdog has released what a call had left behind, or may have.
    pub(crate) fn cleaned_up(self, released: Released) {
        self.released(released);
        self.emit(|| LockEventKind::Reclaimed {
            freed: released.held,
        });
    }

    pub(crate) fn left_to_expire(self, why: &str) {
        self.emit(|| LockEventKind::LeftToExpire);
        self.warn_within_budget(
            "left",
            &format!("lock could not be freed and is left to expire: {why}"),
        );
    }

    /// Logs `warning` if the lock may warn of this failure, and otherwise `text` at debug level.
    fn log_failure(
        self,
        result: &str,
        error: &StoreError,
        remaining: Option<Duration>,
        warning: &str,
        text: &str,
    ) {
        let remaining = remaining.map(field::debug);
        if self.context.warns_of_failure(error) {
            event!(warn, self, result, { error = self.redact(error), remaining, }, "{warning}");
        } else {
            event!(debug, self, result, { error = self.redact(error), remaining, }, "{text}");
        }
    }

    fn warn_within_budget(self, result: &str, text: &str) {
        if self.context.failures.allows_warning(true) {
            event!(warn, self, result, {}, "{text}");
        } else {
            event!(debug, self, result, {}, "{text}");
        }
    }

    /// What the log calls a lock that several may hold.
    fn kind(self) -> Option<&'static str> {
        match self.mode {
            LockMode::Exclusive => None,
            LockMode::Read => Some("read"),
            LockMode::Permits(_) => Some("permit"),
        }
    }

    fn permits(self) -> Option<u32> {
        if let LockMode::Permits(permits) = self.mode {
            Some(permits)
        } else {
            None
        }
    }

    /// What went wrong. A server may name the key in it, which the log is perhaps not to show.
    fn redact(self, error: &StoreError) -> String {
        let shown = self.context.shown;
        let mut text = error.to_string();
        if !shown.in_events {
            for key in self.keys.iter().map(Key::as_str) {
                text = text.replace(&*encode_hash_tag(key), &shown.in_event(key));
            }
        }
        text
    }

    /// Tells the meters and the listener. Without either, the event isn't made.
    fn emit(self, make: impl FnOnce() -> LockEventKind) {
        if !self.context.listens() {
            return;
        }
        let kind = make();
        #[cfg(feature = "metrics")]
        meters::count(self, &kind);
        if let Some(listener) = &self.context.listener {
            for key in self.keys.iter() {
                listener.send(self.event(key, kind.clone()));
            }
        }
    }

    fn event(self, key: &Key, kind: LockEventKind) -> LockEvent {
        let mode = match self.mode {
            LockMode::Exclusive => Some(Mode::Exclusive),
            LockMode::Read => Some(Mode::Read),
            LockMode::Permits(_) => None,
        };
        LockEvent {
            key: key.to_string(),
            function: self.context.function,
            mode,
            permits: self.permits(),
            token: self.token.as_str().to_owned(),
            attempt: u64::from(self.context.attempts()),
            kind,
            missed: 0,
        }
    }
}

/// A call's search for its locks. It ends once, also if the call is dropped.
pub(crate) struct Search<'a>(Option<Reporter<'a>>);

impl<'a> Search<'a> {
    pub(crate) fn begin(reporter: Reporter<'a>) -> Search<'a> {
        Search(reporter.context.listens().then_some(reporter))
    }

    /// The call has its locks: new ones, or those that its task holds already.
    pub(crate) fn found(mut self, nested: bool) {
        if let Some(reporter) = self.0.take() {
            #[cfg(feature = "metrics")]
            meters::found(reporter, nested);
            // A listener gets an event for each lock instead.
            let _ = (reporter, nested);
        }
    }

    /// The call has found a saved result. That is reported once it was read.
    pub(crate) fn found_result(mut self) {
        self.0 = None;
    }

    pub(crate) fn gave_up(mut self, error: &LockError) {
        if let Some(reporter) = self.0.take() {
            reporter.gave_up(error, reporter.context.waited());
        }
    }
}

impl Drop for Search<'_> {
    fn drop(&mut self) {
        if let Some(reporter) = self.0.take() {
            reporter.emit(|| LockEventKind::Cancelled {
                waited: reporter.context.waited(),
            });
        }
    }
}

/// Runs code of the application. If that panics, this returns the text of the panic.
pub(crate) fn contained<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        let text = panic_text(&*panic).unwrap_or("not with a text").to_owned();
        // Dropping the panic's value may panic, too, and so may the value of that panic.
        if let Err(again) = catch_unwind(AssertUnwindSafe(|| drop(panic))) {
            std::mem::forget(again);
        }
        text
    })
}

pub(crate) fn panic_text(panic: &dyn Any) -> Option<&str> {
    let text = panic.downcast_ref().map(String::as_str);
    text.or(panic.downcast_ref().copied())
}
