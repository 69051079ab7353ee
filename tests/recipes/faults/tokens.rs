//! Tests that the database ends up with the most recent refresh token that the provider issued.
#![allow(
    dead_code,
    reason = "`refresh_token.rs` tests the read outside the lock"
)]

use crate::replica::{pool, run};
use crate::scenario::{Call, Scenario};

sample!("refresh-an-oauth-token-1");

scenarios! {
    new_sign_in: refreshes(call!(refresh(7)), call!(sign_in())), on redis and postgres, broken by [];

    // A crash is expected to break this scenario. As the manual explains, no lock can protect new
    // tokens if the process crashes before saving them.
    second_refresh: refreshes(call!(refresh(7)), call!(refresh(7))), on redis and postgres, broken by [Crash];

    flawed_unconditional_save: refreshes(call!(refresh_and_overwrite()), call!(sign_in())), on redis,
        broken by [Pause, LostWrites, TwoStores];
}

const fn refreshes(holder: Call, rival: Call) -> Scenario {
    Scenario {
        setup: &[
            tables!("refresh-an-oauth-token"),
            "INSERT INTO tokens VALUES (7, 'expired', 'first', 0)",
            "CREATE TABLE issued AS SELECT 'first' AS latest",
        ],
        holder,
        rival,
        retry: None,
        state: "SELECT refresh = latest, expires_at > 0 FROM tokens, issued",
        expected: "t t",
        finishes_on_drop: true,
        rival_stops_after: None,
    }
}

#[distributed_lock(key = "oauth:7", wait = "1m")]
async fn sign_in() -> anyhow::Result<()> {
    run("UPDATE issued SET latest = 'new'; UPDATE tokens SET refresh = 'new', expires_at = 1e10")
        .await
}

#[distributed_lock(key = "oauth:7", wait = "1m", on_drop = finish, on_lost = finish)]
async fn refresh_and_overwrite() -> anyhow::Result<()> {
    let new = provider::refresh("first").await?;
    let save = sqlx::query("UPDATE tokens SET refresh = $1, expires_at = 1e10");
    save.bind(new.refresh).execute(&pool()).await?;
    Ok(())
}

mod database {
    use super::{Duration, SystemTime, Tokens, pool};

    sample!("refresh-an-oauth-token-2");

    pub(super) async fn load_tokens(_account: u64) -> anyhow::Result<Tokens> {
        let select = sqlx::query_as("SELECT access, refresh, expires_at FROM tokens");
        let (access, refresh, seconds): (_, _, i64) = select.fetch_one(&pool()).await?;
        let expires_at = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.cast_unsigned());
        Ok(Tokens {
            access,
            refresh,
            expires_at,
        })
    }
}

mod provider {
    use anyhow::Context;

    use super::{Duration, SystemTime, Tokens, pool};

    /// Accepts each refresh token only once.
    pub(super) async fn refresh(token: &str) -> anyhow::Result<Tokens> {
        let sql = "UPDATE issued SET latest = latest || '+' WHERE latest = $1 RETURNING latest";
        let rotated = sqlx::query_scalar(sql)
            .bind(token)
            .fetch_optional(&pool())
            .await?;
        Ok(Tokens {
            access: "valid".to_owned(),
            refresh: rotated.context("invalid_grant")?,
            expires_at: SystemTime::now() + Duration::from_secs(3600),
        })
    }
}
