//! Builds the request of a call that resumes a suspended lock.

use std::sync::Arc;
use std::time::Duration;

use crate::LockError;
use crate::call::{Engine, transfer};
use crate::request::{Identity, Request};
use crate::types::key::Keys;
use crate::types::options::Options;

/// What a request knows about its ticket. The ticket itself isn't stored.
#[derive(Clone)]
#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
pub(crate) enum Resume {
    /// The token of the suspended lock.
    From(Box<str>),
    Malformed,
}

impl Resume {
    #[cfg(feature = "idempotent")]
    pub(super) fn of(ticket: &str, key: &str) -> Resume {
        match crate::Ticket::token(ticket, key) {
            Some(token) => Resume::From(token.as_str().into()),
            None => Resume::Malformed,
        }
    }

    /// Like [`Engine::request`], for a call that resumes a lock.
    pub(super) fn request(
        self,
        engine: &Arc<Engine>,
        keys: Keys,
        options: &Options,
    ) -> Result<Arc<Request>, LockError> {
        let settings = options.resolve(&engine.defaults)?;
        transfer::check("resume", keys.len(), &settings)?;

        let Resume::From(token) = self else {
            return Err(LockError::InvalidTicket {
                key: keys.first().to_string(),
                is_malformed: true,
            });
        };

        // The ticket's lock is either there or gone for good, so there is nothing to wait for.
        let retry = settings.retry.max(transfer::MIN_RETRIES);
        let options = options.wait(Duration::ZERO).retry(retry);
        let request = engine.request(keys, &options, None, Identity::default())?;
        request.suspended.get_or_init(|| token);
        Ok(request)
    }
}
