//! The `revoke` subcommand.

use std::time::Duration;

use distlock::Holder;
use distlock::store::LockMode;
use serde_json::{Value, json};

use super::json::holder;
use super::text;
use crate::arguments::Revoke;
use crate::failure::{NEGATIVE, Outcome};
use crate::quoting::quoted;
use crate::target::Target;

/// The interval at which `revoke --wait` polls the lock's status.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Revokes a lock from all its holders, or only from the holder that has the given token.
pub(crate) async fn revoke(target: &Target, what: &Revoke) -> Outcome {
    let (locks, key) = (&target.locks, &what.key);
    let holders = match &what.token {
        Some(token) => locks.revoke_token(key, token).await?,
        None => locks.revoke(key).await?,
    };

    let json = || json!({ "key": key, "revoked": holders.iter().map(holder).collect::<Value>() });
    let text = || report(target, what, &holders);
    target.output.print(json, text)?;

    // A revoked lease isn't renewed, so this takes at most one ttl.
    let is_revoked = |holder: &Holder| holders.iter().any(|revoked| revoked.token == holder.token);
    while what.wait && locks.status(key).await?.holders.iter().any(is_revoked) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    Ok(if holders.is_empty() { NEGATIVE } else { 0 })
}

/// Says what was revoked, and what happens next.
fn report(target: &Target, what: &Revoke, revoked: &[Holder]) -> String {
    let key = quoted(&what.key);
    let next = match (revoked, &what.token) {
        ([], None) => return format!("nobody holds `{key}` in {target}\n"),
        // Don't repeat the token, because the user may have passed a ticket by mistake.
        ([], Some(_)) => {
            return format!(
                "no holder of `{key}` in {target} has this token, so nothing was revoked. The \
                 holder may have finished. To see the current holders and their tokens, run \
                 `distlock show`.\n"
            );
        }
        ([holder], _) if holder.is_suspended() => {
            "The lock was suspended, so it is free now. Its ticket no longer works"
        }
        (_, Some(_)) => {
            "Only the holder below is affected. It will stop the next time it tries to renew its \
             lease"
        }
        (_, None) => {
            "Each holder will stop the next time it tries to renew its lease. The lock will be \
             free once the holders release it or their leases expire"
        }
    };

    let is_permit = |holder: &Holder| matches!(holder.mode, LockMode::Permits(_));
    let limit = if revoked.iter().any(is_permit) {
        " This doesn't reset a rate limit, because a permit stays taken until its `min_hold` is \
         up. To reset a limit, change its key."
    } else {
        ""
    };
    let holders = text::holders(revoked);
    format!("`{key}` was revoked. {next}.{limit}\n\n{holders}")
}
