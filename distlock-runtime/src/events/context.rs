use std::borrow::Cow;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use tracing::{Span, error_span, info_span};

use super::FailureLog;
use super::listener::Listener;
use crate::clock::Time;
use crate::store::StoreError;

/// Who learns what happens to the locks of a call: the log, by the call's span, and the
/// application's listener.
pub(crate) struct CallContext {
    pub(crate) span: Span,
    pub(crate) function: Option<&'static str>,
    pub(super) listener: Option<Arc<Listener>>,
    pub(super) shown: ShownKeys,
    pub(super) failures: Arc<FailureLog>,
    /// When the lock was asked for, if anybody wants to know how long that took.
    pub(crate) asked: Time,
    attempts: AtomicU32,
    /// Whether the store has failed since its last answer. A lock warns once.
    failing: AtomicBool,
    /// Whether only its fingerprint keeps the call from a saved result. That is the end user's
    /// mistake, and not the program's.
    other_fingerprint: AtomicBool,
}

/// Where the log shows keys. They are made of arguments, which may be personal data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShownKeys {
    pub(crate) in_spans: bool,
    pub(crate) in_events: bool,
}

impl Default for ShownKeys {
    fn default() -> ShownKeys {
        ShownKeys {
            in_spans: false,
            in_events: true,
        }
    }
}

impl ShownKeys {
    /// The key, or a short hash of it. The hash still shows which events belong to one key.
    pub(super) fn in_event(self, key: &str) -> Cow<'_, str> {
        if self.in_events {
            return Cow::Borrowed(key);
        }
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        Cow::Owned(format!("#{:016x}", hasher.finish()))
    }
}

impl CallContext {
    /// The span of a call has the highest level, so that every event that a filter lets through has
    /// it as its context.
    pub(crate) fn of_call(
        function: Option<&'static str>,
        key: &str,
        shown: ShownKeys,
        listener: Option<&Arc<Listener>>,
        failures: Arc<FailureLog>,
    ) -> CallContext {
        let key = shown.in_spans.then_some(key);
        let span = error_span!(target: "distlock", "distributed_lock", function, key);
        CallContext::new(span, function, listener.cloned(), shown, failures)
    }

    pub(crate) fn nobody() -> CallContext {
        CallContext::new(
            Span::none(),
            None,
            None,
            ShownKeys::default(),
            Arc::default(),
        )
    }

    /// The same, with attempts of its own.
    pub(crate) fn for_another_lock(&self) -> CallContext {
        CallContext::new(
            self.span.clone(),
            self.function,
            self.listener.clone(),
            self.shown,
            self.failures.clone(),
        )
    }

    fn new(
        span: Span,
        function: Option<&'static str>,
        listener: Option<Arc<Listener>>,
        shown: ShownKeys,
        failures: Arc<FailureLog>,
    ) -> CallContext {
        let asked = if cfg!(feature = "metrics") || listener.is_some() {
            Time::now()
        } else {
            Time::default()
        };
        CallContext {
            span,
            function,
            listener,
            shown,
            failures,
            asked,
            attempts: AtomicU32::new(0),
            failing: AtomicBool::new(false),
            other_fingerprint: AtomicBool::new(false),
        }
    }

    /// Whether anybody wants to know how long calls take.
    pub(super) fn listens(&self) -> bool {
        cfg!(feature = "metrics") || self.listener.is_some()
    }

    /// How long ago the lock was asked for.
    pub(super) fn waited(&self) -> Duration {
        self.asked.age()
    }

    pub(crate) fn attempts(&self) -> u32 {
        self.attempts.load(Ordering::Relaxed)
    }

    pub(crate) fn count_attempt(&self) {
        self.attempts.fetch_add(1, Ordering::Relaxed);
    }

    #[cfg(feature = "idempotent")]
    pub(crate) fn note_other_fingerprint(&self) {
        self.other_fingerprint.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_other_fingerprint(&self) -> bool {
        self.other_fingerprint.load(Ordering::Relaxed)
    }

    pub(super) fn answered(&self) {
        self.failing.store(false, Ordering::Relaxed);
    }

    pub(super) fn warns_of_failure(&self, error: &StoreError) -> bool {
        !self.failing.swap(true, Ordering::Relaxed)
            && self.failures.allows_warning(error.is_transient())
    }

    /// The span of the part in which a call tries to get its lock.
    ///
    /// It doesn't name its parent. A subscriber that was set after the call began doesn't know the
    /// call's span, and would panic.
    pub(crate) fn acquiring(&self) -> Span {
        self.span
            .in_scope(|| info_span!(target: "distlock", "acquire"))
    }

    /// The span of the part in which a call holds its lock.
    pub(crate) fn holding(&self) -> Span {
        self.span
            .in_scope(|| info_span!(target: "distlock", "hold"))
    }
}
