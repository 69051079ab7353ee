//! Messages about saved results and keys that are in doubt.

use std::fmt::{self, Formatter};
use std::time::{Duration, SystemTime};

use super::units::{brief, coarse};
use crate::base::clock::wall_time;
use crate::base::text::OneLine;
use crate::types::advice::Advice;
use crate::types::error::IN_DOUBT;

pub(super) fn different_request(
    f: &mut Formatter<'_>,
    key: &str,
    reason: &str,
    in_doubt: bool,
) -> fmt::Result {
    let key = OneLine(key);
    if !in_doubt {
        let reason = OneLine(reason);
        return write!(
            f,
            "the saved result of `{key}` belongs to another request: {reason}"
        );
    }

    let reason = OneLine(reason.trim_start_matches(IN_DOUBT));
    write!(
        f,
        "`{key}` is in doubt after another request: {reason}; either retry the original request, \
         or find out whether its work was done and then {}",
        Advice::ResolveOrForgetDoubt
    )
}

pub(super) fn unreadable(f: &mut Formatter<'_>, key: &str, reason: &str) -> fmt::Result {
    write!(
        f,
        "the work for `{}` is already done, but its saved result can't be used: {}",
        OneLine(key),
        OneLine(reason)
    )
}

/// Writes why a key is in doubt, followed by what to do about it.
pub(super) fn in_doubt(
    f: &mut Formatter<'_>,
    key: &str,
    owner: &str,
    since: SystemTime,
    retry_after: Option<Duration>,
    expires: Option<SystemTime>,
) -> fmt::Result {
    let (key, owner) = (OneLine(key), OneLine(owner));
    let age = coarse(wall_time().duration_since(since).unwrap_or_default());
    write!(
        f,
        "`{key}` is in doubt: {owner} started the work {age} ago, but saved no result"
    )?;

    if let Some(left) = retry_after {
        let left = brief(left);
        return write!(
            f,
            "; the work may still take effect, so try again in {left}"
        );
    }

    write!(
        f,
        ". Check whether the work was done, then {}",
        Advice::DecideDoubt
    )?;
    if let Some(expires) = expires {
        let left = coarse(expires.duration_since(wall_time()).unwrap_or_default());
        write!(f, ". If you do nothing, it can run again in {left}")?;
    }

    write!(f, ". {} that prove nothing happened", Advice::PreventDoubt)
}
