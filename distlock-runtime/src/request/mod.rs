//! The description of a call ([`Request`]) and the tokens that identify its locks in the store
//! ([`Acquisition`]).

#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
mod identity;
#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
mod mark;
mod result;

use std::any::Any;
use std::collections::VecDeque;
use std::fmt;
use std::iter::{once, repeat};
use std::ops::{Deref, DerefMut};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

#[cfg(feature = "idempotent")]
pub use self::identity::Role;
#[cfg(feature = "idempotent")]
pub(crate) use self::identity::{Fingerprint, Parameter, Parameters};
pub(crate) use self::identity::{Identity, ResultType};
pub(crate) use self::mark::{Fate, Mark, ResultMark};
pub(crate) use self::result::CallResult;
use crate::base::clock::unix_millis;
use crate::events::{CallContext, CallSpans, Reporter};
use crate::store::token::Token;
use crate::store::{Lock, Save};
use crate::types::key::{Key, Keys};
use crate::types::options::Settings;

/// The keys and resolved options of one call. Immutable, except for `context`, the atomics and
/// `suspended`.
pub(crate) struct Request {
    /// Identifies the lock manager's engine. A call can only reenter locks that were acquired
    /// through the same engine.
    pub(crate) engine: u64,
    /// The engine itself, for nested calls. The type is erased because it belongs to a higher
    /// layer.
    pub(crate) origin: AssertUnwindSafe<Weak<dyn Any + Send + Sync>>,
    /// The annotated function. `None` for a call without the attribute.
    pub(crate) site: Option<&'static Site>,
    pub(crate) keys: Keys,
    pub(crate) settings: Settings,
    /// The holder's display name.
    pub(crate) owner: Arc<str>,
    /// The schema of the SQL functions that a transaction can call, if the store is PostgreSQL.
    pub(crate) schema: Option<Arc<str>>,
    pub(crate) max_result_bytes: usize,
    #[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
    pub(crate) identity: Identity,
    pub(crate) context: CallContext,
    /// How many times the call has tried to acquire its locks.
    pub(crate) attempts: AtomicU32,
    /// Whether the request that acquired the locks also found that the result's key has no mark.
    pub(crate) is_unmarked: AtomicBool,
    /// The token of the suspended lock, if the call resumes one.
    pub(crate) suspended: OnceLock<Box<str>>,
}

impl Request {
    /// Returns a placeholder request that doesn't belong to any call.
    pub(crate) fn nothing() -> Request {
        Request {
            engine: u64::MAX,
            origin: AssertUnwindSafe(Weak::<()>::new()),
            site: None,
            keys: Key::nothing().into(),
            settings: Settings::nothing(),
            owner: "".into(),
            schema: None,
            max_result_bytes: 0,
            identity: Identity::default(),
            context: CallContext::nobody(),
            attempts: AtomicU32::new(0),
            is_unmarked: AtomicBool::new(false),
            suspended: OnceLock::new(),
        }
    }

    /// Returns the key under which the result is saved, or `None` if the call isn't idempotent.
    pub(crate) fn result_key(&self) -> Option<&Key> {
        self.settings.idempotent.map(|_| self.keys.given_first())
    }

    /// Returns a request for some keys of a multi-key call. The call holds their locks while it
    /// waits for the remaining keys. `watchdog` and `max_hold` are meant to limit the function,
    /// which hasn't started yet, so these locks are always renewed and have no `max_hold`.
    pub(crate) fn while_waiting(&self, keys: Keys) -> Request {
        self.part(
            keys,
            &Settings {
                watchdog: true,
                max_hold: None,
                ..self.settings
            },
        )
    }

    /// Returns a request for different `keys` on behalf of the same call. The new request can only
    /// be idempotent if the first of `keys` is the call's result key.
    pub(crate) fn part(&self, keys: Keys, settings: &Settings) -> Request {
        let has_result_key = self.result_key() == Some(keys.given_first());
        let idempotent = if has_result_key {
            settings.idempotent
        } else {
            None
        };

        Request {
            engine: self.engine,
            origin: AssertUnwindSafe(self.origin.0.clone()),
            site: self.site,
            keys,
            settings: Settings {
                idempotent,
                // Don't send a mark with the acquisition. A mark needs the call's identity, which
                // this partial request doesn't have.
                marks_with_lock: false,
                ..*settings
            },
            owner: self.owner.clone(),
            schema: self.schema.clone(),
            max_result_bytes: self.max_result_bytes,
            identity: Identity::default(),
            context: self.context.for_another_lock(),
            attempts: AtomicU32::new(0),
            is_unmarked: AtomicBool::new(false),
            suspended: OnceLock::new(),
        }
    }

    /// Opens the call's tracing spans.
    pub(crate) fn spans(&self) -> CallSpans {
        self.context.spans(self.keys.given_first().as_str())
    }

    /// Builds the `Lock` that is passed to the store for `key`.
    pub(crate) fn lock<'a>(&'a self, key: &'a Key, token: &'a str, timeout: Duration) -> Lock<'a> {
        Lock {
            mode: self.settings.mode,
            owner: &self.owner,
            timeout,
            fenced: self.settings.fencing_token,
            is_standby: self.settings.is_standby,
            idempotent: self.result_key() == Some(key),
            ..Lock::new(key.as_str(), token, self.settings.ttl)
        }
    }

    pub(crate) fn attempts(&self) -> u32 {
        self.attempts.load(Ordering::Relaxed)
    }

    pub(crate) fn count_attempt(&self) {
        self.attempts.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the longest time that the call would back off if its next attempt is refused, or
    /// `None` if that attempt is the last.
    pub(crate) fn next_try(&self) -> Option<Duration> {
        let Settings { retry, backoff, .. } = self.settings;
        let attempt = self.attempts() + 1;
        (attempt <= retry).then(|| backoff.max_pause_after(attempt))
    }
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request")
            .field("keys", &self.keys.iter().collect::<Vec<_>>())
            .field("owner", &self.owner)
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

/// The compile-time description of an annotated function.
#[derive(Debug)]
pub struct Site {
    /// The function's path.
    pub function: &'static str,
    /// The key templates in the order given, with each placeholder replaced by `*`.
    ///
    /// A computed key is represented by its expression and line number instead.
    pub classes: &'static [&'static str],
}

impl Site {
    /// Returns the class of a key, for deadlock detection. Keys that come from the same expression
    /// have the same class.
    pub(crate) fn class(&self, keys: &Keys, key: &Key) -> &'static str {
        let index = keys
            .given()
            .iter()
            .position(|given| given == key)
            .unwrap_or(0);
        self.classes
            .get(index)
            .or(self.classes.first())
            .unwrap_or(&self.function)
    }
}

/// A request, together with the tokens that identify its locks in the store. The locks aren't
/// necessarily held yet.
#[derive(Clone)]
pub(crate) struct Acquisition {
    pub(crate) request: Arc<Request>,
    /// The token of the first key, and of all keys if there are no `others`.
    token: Token,
    /// The tokens of the other keys, if the locks were acquired one after the other.
    others: Option<Arc<[Token]>>,
    /// The result to save when the locks are released.
    result: Option<Arc<CallResult>>,
}

impl Acquisition {
    /// Creates an acquisition with a new random token.
    pub(crate) fn new(request: Arc<Request>) -> Acquisition {
        Acquisition::with_token(request, Token::new())
    }

    pub(crate) fn with_token(request: Arc<Request>, token: Token) -> Acquisition {
        Acquisition {
            request,
            token,
            others: None,
            result: None,
        }
    }

    /// Creates an acquisition that waits in the store's queue.
    pub(crate) fn waiting(request: Arc<Request>) -> Acquisition {
        let mut acquisition = Acquisition::new(request);
        acquisition.token.waits = true;
        acquisition.note_time();
        acquisition
    }

    /// Sets `Lock::asked_at` to the current time. Only call this if no earlier request can have
    /// acquired the lock.
    ///
    /// Does nothing for locks that were acquired one at a time, because they are already held.
    pub(crate) fn note_time(&mut self) {
        if !self.has_parts() {
            self.token.asked_at = unix_millis();
        }
    }

    /// Returns a copy that saves `result` when the locks are released.
    pub(crate) fn saving(&self, result: Option<Arc<CallResult>>) -> Acquisition {
        Acquisition {
            result,
            ..self.clone()
        }
    }

    pub(crate) fn result(&self) -> Option<&Arc<CallResult>> {
        self.result.as_ref()
    }

    /// Transfers the same tokens to another call in this process.
    pub(crate) fn taken_over(self, request: Arc<Request>) -> Acquisition {
        Acquisition { request, ..self }
    }

    /// Combines locks that were acquired one at a time into a single acquisition. `parts` must be
    /// in the same order as the request's keys.
    pub(crate) fn of_parts<'a>(
        request: Arc<Request>,
        parts: impl IntoIterator<Item = &'a Acquisition>,
    ) -> Acquisition {
        Acquisition::with_tokens(request, parts.into_iter().map(|part| part.token).collect())
    }

    fn with_tokens(request: Arc<Request>, mut tokens: VecDeque<Token>) -> Acquisition {
        let first = tokens.pop_front().unwrap_or_else(Token::new);
        Acquisition {
            others: (!tokens.is_empty()).then(|| tokens.into_iter().collect()),
            ..Acquisition::with_token(request, first)
        }
    }

    /// Returns the lock of `key` and the remaining locks, or `None` if there are no others.
    pub(crate) fn split(&self, key: &str) -> Option<(Acquisition, Acquisition)> {
        let part = |has_key| {
            let locks = self.request.keys.iter().zip(self.tokens());
            let (keys, tokens): (Vec<_>, VecDeque<_>) = locks
                .filter(|(it, _)| (it.as_str() == key) == has_key)
                .map(|(key, token)| (key.clone(), *token))
                .unzip();

            let keys = Keys::new(keys).ok()?;
            let request = self.request.part(keys, &self.request.settings);
            Some(Acquisition::with_tokens(Arc::new(request), tokens))
        };

        if self.request.keys.len() == 1 {
            return None;
        }
        part(true).zip(part(false))
    }

    pub(crate) fn token(&self) -> &str {
        self.token.as_str()
    }

    /// Returns the token of the key at `index`.
    pub(crate) fn token_at(&self, index: usize) -> &str {
        self.tokens().nth(index).unwrap_or(&self.token).as_str()
    }

    /// Returns the index of the first key whose lock uses `token`.
    pub(crate) fn index_of(&self, token: &str) -> Option<usize> {
        let mut tokens = self.tokens().take(self.request.keys.len());
        tokens.position(|known| known.as_str() == token)
    }

    /// Returns the token of each key, and never ends. Each key has its own token if there are
    /// `others`. Otherwise all keys share the first token.
    fn tokens(&self) -> impl Iterator<Item = &Token> {
        once(&self.token)
            .chain(self.others.as_deref().unwrap_or_default())
            .chain(repeat(&self.token))
    }

    /// Returns whether this acquisition was made by [`Self::of_parts`].
    pub(crate) fn has_parts(&self) -> bool {
        self.others.is_some()
    }

    /// Returns whether any of these locks uses `token`.
    pub(crate) fn has_token(&self, token: &str) -> bool {
        self.index_of(token).is_some()
    }

    /// Builds the `Lock`s for a store request with the given `timeout`.
    pub(crate) fn locks<'a>(&'a self, timeout: Duration) -> Locks<'a> {
        let keys = &self.request.keys;
        let asked_before = self.request.attempts() > 1 || self.has_parts();

        let lock = |key: &'a Key, token: &'a Token| {
            let result = self.result().filter(|result| result.key == *key);
            Lock {
                waits: token.waits,
                asked_at: token.asked_at,
                asked_before,
                save: result.map(|result| Save {
                    result: &result.text,
                    keep: result.keep,
                    late: false,
                }),
                mark: result.and_then(|result| result.mark.as_ref()?.deletion.as_ref()),
                ..self.request.lock(key, token.as_str(), timeout)
            }
        };

        if keys.len() == 1 {
            return Locks::One([lock(keys.first(), &self.token)]);
        }

        Locks::Several(
            keys.iter()
                .zip(self.tokens())
                .map(|(key, token)| lock(key, token))
                .collect(),
        )
    }

    /// Returns the reporter for logs, metrics and events about these locks.
    pub(crate) fn reporter(&self) -> Reporter<'_> {
        let Request {
            keys,
            settings,
            context,
            ..
        } = &*self.request;
        Reporter {
            context,
            attempts: &self.request.attempts,
            keys,
            token: &self.token,
            mode: settings.mode,
            ttl: settings.ttl,
            result_key: self.request.result_key(),
            at_most_once: settings.at_most_once,
        }
    }
}

impl fmt::Debug for Acquisition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acquisition")
            .field("request", &self.request)
            .field("token", &self.token())
            .field("result", &self.result)
            .finish_non_exhaustive()
    }
}

/// Builds a `Lock` for a store request that needs a key but no token, such as a ping or a read.
pub(crate) fn key_only(key: &str, timeout: Duration) -> Lock<'_> {
    Lock {
        timeout,
        ..Lock::new(key, "", Duration::ZERO)
    }
}

/// A slice of locks that doesn't allocate in the usual case of one lock.
pub(crate) enum Locks<'a> {
    One([Lock<'a>; 1]),
    Several(Vec<Lock<'a>>),
}

impl DerefMut for Locks<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        match self {
            Locks::One(one) => one,
            Locks::Several(several) => several,
        }
    }
}

impl<'a> Deref for Locks<'a> {
    type Target = [Lock<'a>];

    fn deref(&self) -> &[Lock<'a>] {
        match self {
            Locks::One(one) => one,
            Locks::Several(several) => several,
        }
    }
}
