#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
mod identity;

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

#[cfg(feature = "idempotent")]
pub(crate) use self::identity::Fingerprint;
pub(crate) use self::identity::{Identity, ResultType};
use crate::clock::unix_millis;
use crate::events::{CallContext, Reporter};
use crate::key::{Key, Keys};
use crate::options::Settings;
use crate::store::{Lock, Save};
use crate::token::Token;

/// What a call asks for. Only its context changes, which counts the attempts.
pub(crate) struct Request {
    /// The number of the lock manager's engine.
    pub(crate) engine: u64,
    /// `None` without the attribute.
    pub(crate) site: Option<&'static Site>,
    pub(crate) keys: Keys,
    pub(crate) settings: Settings,
    /// The name of the holder, for people.
    pub(crate) owner: Arc<str>,
    /// Where the functions for transactions are, if the store is a PostgreSQL.
    pub(crate) schema: Option<Arc<str>>,
    pub(crate) max_result_bytes: usize,
    #[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
    pub(crate) identity: Identity,
    pub(crate) context: CallContext,
}

impl Request {
    /// The request of a call that is never made.
    pub(crate) fn nothing() -> Request {
        Request {
            engine: u64::MAX,
            site: None,
            keys: Key::nothing().into(),
            settings: Settings::nothing(),
            owner: "".into(),
            schema: None,
            max_result_bytes: 0,
            identity: Identity::default(),
            context: CallContext::nobody(),
        }
    }

    /// The key that has the saved result. Nothing if the call isn't idempotent.
    pub(crate) fn result_key(&self) -> Option<&Key> {
        self.settings.idempotent.map(|_| self.keys.given_first())
    }

    /// The same for one of its keys, until the call has all of them. No function runs under that
    /// lock alone.
    pub(crate) fn for_key(&self, key: &Key) -> Request {
        self.part(
            key.clone().into(),
            &Settings {
                watchdog: true,
                max_hold: None,
                ..self.settings
            },
        )
    }

    /// The same for some of its keys.
    pub(crate) fn part(&self, keys: Keys, settings: &Settings) -> Request {
        let idempotent = settings
            .idempotent
            .filter(|_| self.result_key() == Some(keys.given_first()));
        Request {
            engine: self.engine,
            site: self.site,
            keys,
            settings: Settings {
                idempotent,
                ..*settings
            },
            owner: self.owner.clone(),
            schema: self.schema.clone(),
            max_result_bytes: self.max_result_bytes,
            identity: Identity::default(),
            context: self.context.for_another_lock(),
        }
    }

    /// One of the locks as a store sees it.
    pub(crate) fn lock<'a>(&'a self, key: &'a Key, token: &'a str, timeout: Duration) -> Lock<'a> {
        Lock {
            mode: self.settings.mode,
            owner: &self.owner,
            timeout,
            fenced: self.settings.fencing_token,
            idempotent: self.result_key() == Some(key),
            ..Lock::new(key.as_str(), token, self.settings.ttl)
        }
    }

    /// How soon the call tries again if the next attempt is refused. Nothing if that's the last
    /// one.
    pub(crate) fn next_try(&self) -> Option<Duration> {
        let Settings { retry, backoff, .. } = self.settings;
        let attempt = self.context.attempts() + 1;
        (attempt <= retry).then(|| backoff.longest_pause_after(attempt))
    }
}

/// What is known of an annotated function at compile time.
#[derive(Debug)]
pub struct Site {
    /// Its path.
    pub function: &'static str,
    /// The template of each key as it is given, with `*` for the placeholders. A computed key has
    /// its expression and its line.
    pub classes: &'static [&'static str],
}

impl Site {
    /// The kind of a key, for the lock order. All keys of one expression are of one kind.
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

/// What an idempotent call has returned, as it's saved under one of its keys.
pub(crate) struct CallResult {
    pub(crate) key: Key,
    pub(crate) text: Arc<str>,
    pub(crate) keep: Duration,
    /// Whether the store has saved it, or refused that.
    pub(crate) is_settled: AtomicBool,
    /// Whether the watchdog has saved it.
    pub(crate) is_saved: AtomicBool,
}

impl CallResult {
    /// Many may get the result: all calls that wait in this process.
    pub(crate) fn new(key: Key, text: String, keep: Duration) -> Arc<CallResult> {
        Arc::new(CallResult {
            key,
            text: text.into(),
            keep,
            is_settled: false.into(),
            is_saved: false.into(),
        })
    }
}

/// The locks of a request as the store knows them: each key with a token.
#[derive(Clone)]
pub(crate) struct Acquisition {
    pub(crate) request: Arc<Request>,
    token: Token,
    /// The tokens of the other keys, if the locks were acquired one after the other.
    others: Vec<Token>,
    /// What is saved when the locks are released.
    result: Option<Arc<CallResult>>,
}

impl Acquisition {
    pub(crate) fn new(request: Arc<Request>) -> Acquisition {
        Acquisition {
            request,
            token: Token::new(false),
            others: Vec::new(),
            result: None,
        }
    }

    /// One that waits in the store's queue.
    pub(crate) fn waiting(request: Arc<Request>) -> Acquisition {
        let mut acquisition = Acquisition::new(request);
        acquisition.token.waits = true;
        acquisition.note_time();
        acquisition
    }

    /// Notes that the store is asked now. It must have nothing of this acquisition, except for
    /// locks that were acquired one after the other.
    pub(crate) fn note_time(&mut self) {
        if self.others.is_empty() {
            self.token.asked_at = unix_millis();
        }
    }

    /// The same, with a result to save.
    pub(crate) fn saving(&self, result: Option<Arc<CallResult>>) -> Acquisition {
        Acquisition {
            result,
            ..self.clone()
        }
    }

    pub(crate) fn result(&self) -> Option<&Arc<CallResult>> {
        self.result.as_ref()
    }

    /// What another call of this process has in the store, now for `request`.
    pub(crate) fn taken_over(self, request: Arc<Request>) -> Acquisition {
        Acquisition { request, ..self }
    }

    /// Locks that were acquired one after the other, in the order of the request's keys.
    pub(crate) fn of_parts<'a>(
        request: Arc<Request>,
        parts: impl IntoIterator<Item = &'a Acquisition>,
    ) -> Acquisition {
        let mut tokens = parts.into_iter().map(|part| part.token);
        let token = tokens.next().unwrap_or_else(|| Token::new(true));
        Acquisition {
            request,
            token,
            others: tokens.collect(),
            result: None,
        }
    }

    pub(crate) fn token(&self) -> &str {
        self.token.as_str()
    }

    /// Whether the store knows one of these locks by `token`.
    pub(crate) fn has_token(&self, token: &str) -> bool {
        self.token() == token || self.others.iter().any(|other| other.as_str() == token)
    }

    /// The locks as a store sees them. An answer is of use for as long as `timeout`.
    pub(crate) fn locks<'a>(&'a self, timeout: Duration) -> Locks<'a> {
        let keys = &self.request.keys;
        let asked_before = self.request.context.attempts() > 1 || !self.others.is_empty();
        let save = |key: &Key| {
            let result = self.result().filter(|result| result.key == *key)?;
            Some(Save {
                result: &result.text,
                keep: result.keep,
                late: false,
            })
        };
        let lock = |key, token: &'a Token| Lock {
            waits: token.waits,
            asked_at: token.asked_at,
            asked_before,
            save: save(key),
            ..self.request.lock(key, token.as_str(), timeout)
        };
        if keys.len() == 1 {
            return Locks::One([lock(keys.first(), &self.token)]);
        }
        let tokens = [&self.token]
            .into_iter()
            .chain(&self.others)
            .chain(std::iter::repeat(&self.token));
        Locks::Several(
            keys.iter()
                .zip(tokens)
                .map(|(key, token)| lock(key, token))
                .collect(),
        )
    }

    /// What events say of these locks.
    pub(crate) fn reporter(&self) -> Reporter<'_> {
        let Request {
            keys,
            settings,
            context,
            ..
        } = &*self.request;
        Reporter {
            context,
            keys,
            token: &self.token,
            mode: settings.mode,
            ttl: settings.ttl,
            result_key: self.request.result_key(),
            at_most_once: settings.at_most_once,
        }
    }
}

pub(crate) fn key_only(key: &str, timeout: Duration) -> Lock<'_> {
    Lock {
        timeout,
        ..Lock::new(key, "", Duration::ZERO)
    }
}

/// One lock or several. The usual call has one, which needs no memory of its own.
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
