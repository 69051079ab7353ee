//! `StoreError`, which classifies a failure: may the request have been executed, and may a retry
//! succeed?

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use crate::base::text::OneLine;

/// Describes why a request to a store failed.
///
/// The function that makes the error decides what distlock does next:
///
/// | Function | The request was carried out | distlock tries again |
/// |---|---|---|
/// | [`unanswered`](Self::unanswered) | perhaps, so distlock undoes it | yes |
/// | [`interrupted`](Self::interrupted) | perhaps, so distlock undoes it | yes, the first time at once |
/// | [`unsettled`](Self::unsettled) | perhaps, so distlock undoes it | yes, with a new token |
/// | [`transient`](Self::transient) | no | yes |
/// | [`permanent`](Self::permanent) | no | no |
/// | [`foreign`](Self::foreign) | no | no |
/// | [`revoked`](Self::revoked) | no | no, it stops the holder |
#[derive(Clone, Debug)]
pub struct StoreError {
    kind: Kind,
    cause: Option<Cause>,
    text: String,
    /// The index of the lock that the error is about.
    index: usize,
    source: Option<Arc<dyn Error + Send + Sync>>,
}

/// The class of an error. Each has a constructor of the same name, which describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Interrupted,
    Unanswered,
    Unsettled,
    Transient,
    Permanent,
    Foreign,
    Revoked,
}

/// A specific cause that some code handles. It is independent of the error's class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(dead_code, reason = "most belong to one store")]
pub(crate) enum Cause {
    /// The database accepts no further connection.
    ConnectionLimit,
    /// The statement timed out or deadlocked on a lock within the database.
    LockTimeout,
    /// etcd doesn't know the lease.
    LeaseNotFound,
    /// etcd has compacted the requested revision.
    Compacted,
    /// The store doesn't implement an optional method.
    NotImplemented,
    /// The store's user may acquire a lock, but lacks a permission to renew or release it.
    IncompleteRights,
    /// The server doesn't allow our user this request.
    Forbidden,
    /// The server has reached a quota, and creates nothing further.
    Full,
}

impl StoreError {
    /// Reports that the request was sent, or may have been sent, and got no answer. Examples: a
    /// timeout, a broken connection.
    pub fn unanswered(text: impl Into<String>) -> StoreError {
        StoreError::new(Kind::Unanswered, text)
    }

    /// Reports that the connection was closed, perhaps before the request was sent. Example: the
    /// server had closed an idle connection.
    ///
    /// The stores of distlock then repeat a request once, at once. Otherwise, distlock treats this
    /// like [`unanswered`](Self::unanswered).
    pub fn interrupted(text: impl Into<String>) -> StoreError {
        StoreError::new(Kind::Interrupted, text)
    }

    /// Reports that the store has sent a release to undo an attempt, and got no answer. That
    /// release may still be in flight, and must not hit a later attempt. Example: the servers of a
    /// cluster had granted some of several locks.
    pub fn unsettled(text: impl Into<String>) -> StoreError {
        StoreError::new(Kind::Unsettled, text)
    }

    /// Reports that the request wasn't carried out, for a temporary reason. Examples: a refused
    /// connection, a server that is busy or loading.
    pub fn transient(text: impl Into<String>) -> StoreError {
        StoreError::new(Kind::Transient, text)
    }

    /// Reports that the request wasn't carried out, for a reason that somebody has to fix.
    /// Examples: a wrong password, a missing right.
    pub fn permanent(text: impl Into<String>) -> StoreError {
        StoreError::new(Kind::Permanent, text)
    }

    /// Reports that the key contains something that isn't a lock. `found` describes it.
    pub fn foreign(found: impl Into<String>) -> StoreError {
        StoreError::new(Kind::Foreign, found)
    }

    /// Answers the renewal of a lock that was [revoked](super::Store::revoke).
    pub fn revoked() -> StoreError {
        StoreError::new(Kind::Revoked, "the lock was revoked")
    }

    /// Adds the error of another library as the [`source`](Error::source).
    #[must_use]
    pub fn with_source(mut self, source: impl Into<Box<dyn Error + Send + Sync>>) -> StoreError {
        self.source = Some(source.into().into());
        self
    }

    /// Sets the index, in the request, of the lock that the error is about. Default: 0.
    #[must_use]
    pub fn at(mut self, index: usize) -> StoreError {
        self.index = index;
        self
    }

    /// Returns the index, in the request, of the lock that the error is about.
    pub fn index(&self) -> usize {
        self.index
    }

    /// Creates an error. A server may have written part of the text, so it is escaped for logs
    /// here, in one place.
    fn new(kind: Kind, text: impl Into<String>) -> StoreError {
        StoreError {
            kind,
            cause: None,
            text: OneLine(&text.into()).to_string(),
            index: 0,
            source: None,
        }
    }

    pub(crate) fn because(self, cause: impl Into<Option<Cause>>) -> StoreError {
        StoreError {
            cause: cause.into(),
            ..self
        }
    }

    pub(crate) fn is(&self, cause: Cause) -> bool {
        self.cause == Some(cause)
    }

    /// Combines the errors of several servers. The result is permanent if any of them is.
    #[cfg_attr(
        not(any(
            feature = "postgres",
            feature = "mysql",
            feature = "etcd",
            feature = "kubernetes"
        )),
        allow(dead_code)
    )]
    pub(crate) fn of_all(mut errors: Vec<StoreError>) -> StoreError {
        errors.dedup_by(|one, other| one.text == other.text);
        if let [only] = &errors[..] {
            return only.clone();
        }

        let kind = if errors.iter().all(StoreError::is_transient) {
            Kind::Transient
        } else {
            Kind::Permanent
        };
        let texts: Vec<_> = errors.iter().map(|error| error.text.as_str()).collect();
        StoreError::new(kind, texts.join("; ")).because(errors.iter().find_map(|error| error.cause))
    }

    /// Returns `true` if the request may have been carried out.
    pub fn is_unanswered(&self) -> bool {
        matches!(
            self.kind,
            Kind::Interrupted | Kind::Unanswered | Kind::Unsettled
        )
    }

    /// Returns `true` if the connection was closed.
    pub fn is_interrupted(&self) -> bool {
        self.kind == Kind::Interrupted
    }

    /// Returns `true` if a release of the locks may still be in flight.
    pub fn is_unsettled(&self) -> bool {
        self.kind == Kind::Unsettled
    }

    /// Returns `true` if the same request may succeed later, although nobody fixes anything.
    pub fn is_transient(&self) -> bool {
        self.is_unanswered() || self.kind == Kind::Transient
    }

    /// Returns `true` if the key contains something that isn't a lock.
    pub fn is_foreign(&self) -> bool {
        self.kind == Kind::Foreign
    }

    /// Returns `true` if the lock was revoked.
    pub fn is_revoked(&self) -> bool {
        self.kind == Kind::Revoked
    }

    /// Turns an unanswered error into a transient one, if the request is known not to have been
    /// executed.
    pub(crate) fn nothing_done(mut self) -> StoreError {
        if self.is_unanswered() {
            self.kind = Kind::Transient;
        }
        self
    }

    /// Marks the error as unsettled, so that the next attempt gets a new token.
    pub(crate) fn into_unsettled(self) -> StoreError {
        StoreError {
            kind: Kind::Unsettled,
            ..self
        }
    }

    /// Marks the error of a retry as unanswered, because the earlier request may have been
    /// executed. A foreign value is the exception: it proves that the earlier request has set
    /// nothing.
    pub(crate) fn after_unanswered(mut self) -> StoreError {
        if !self.is_unanswered() && !self.is_foreign() {
            self.kind = Kind::Unanswered;
        }
        self
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Error for StoreError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.source.as_deref().map(|source| source as _)
    }
}
