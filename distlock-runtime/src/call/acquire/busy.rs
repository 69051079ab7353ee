//! Builds the error for a call that failed to acquire a lock because another caller holds it.

use std::time::Duration;

use crate::LockError;
use crate::call::engine::Engine;
use crate::call::nested::frames;
use crate::request::Request;
use crate::store::{HolderKind, LockMode, Refusal};
use crate::types::error::{BusyHints, HolderHint, RetryPause, WaitHint};

/// Converts a call's last refusal into a [`LockError::Busy`].
pub(super) fn busy(
    engine: &Engine,
    request: &Request,
    refusal: &Refusal,
    waited: Duration,
) -> LockError {
    let settings = &request.settings;
    let key = request.keys.at(refusal.index).to_string();
    let busy_for = engine.busy_keys.record(&key, refusal, settings.ttl, waited);

    let is_at_limit = matches!(settings.mode, LockMode::Permits(_))
        && (settings.min_hold.is_some() || !frames::is_working(engine.number));
    let hints = BusyHints {
        holder: holder_hint(engine, refusal, settings.ttl),
        wait: wait_hint(request, waited),
        is_expected: is_at_limit || request.context.skips_if_busy,
    };

    LockError::Busy {
        key,
        holder: refusal.plain_holder(),
        remaining: refusal.remaining,
        // Report at least one attempt, even if the caller only waited in the local queue and never
        // sent a request.
        attempts: request.attempts().max(1),
        waited,
        held: frames::held().into_iter().map(|(key, _)| key).collect(),
        pause: RetryPause::for_age(busy_for),
        hints,
    }
}

fn wait_hint(request: &Request, waited: Duration) -> Option<WaitHint> {
    let settings = &request.settings;
    if let Some(wait) = settings.wait {
        let was_capped = waited < wait && settings.wait_retry.is_some();
        return was_capped.then_some(WaitHint::RemoveRetry);
    }

    // Without permits, `min_hold` suppresses duplicates, and a duplicate that waited would run.
    let is_duplicate =
        settings.min_hold.is_some() && !matches!(settings.mode, LockMode::Permits(_));
    match settings.wait_retry {
        _ if is_duplicate || request.context.skips_if_busy => None,
        Some(0) => None,
        Some(_) => Some(WaitHint::ReplaceRetry),
        None => Some(WaitHint::SetWait),
    }
}

fn holder_hint(engine: &Engine, refusal: &Refusal, ttl: Duration) -> HolderHint {
    match refusal.kind {
        HolderKind::Lease => {}
        HolderKind::Waiter => return HolderHint::Waiter,
        HolderKind::Transaction | HolderKind::WithoutExpiry => return HolderHint::WithoutExpiry,
        HolderKind::Revoked => return HolderHint::Revoked,
    }

    // A matching name doesn't prove that this process is the holder, because a restarted container
    // often has the same name as the container that crashed. Also check that the lease was last
    // renewed after this lock manager was created. `ttl / 25` covers the margin that leases leave
    // for clock drift.
    let since_renewal = ttl.saturating_sub(refusal.remaining);
    let is_recent = since_renewal <= engine.busy_keys.age() + ttl / 25;

    if is_recent && *refusal.holder == *engine.owner {
        HolderHint::SameName
    } else {
        HolderHint::None
    }
}
