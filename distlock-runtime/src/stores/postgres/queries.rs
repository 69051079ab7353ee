//! The SQL statements of the store. `schema.sql` has the functions that they call. `sql/revoke.sql`
//! explains the token suffix `.revoked`.
//!
//! The SQL has placeholders, which are expanded when the store is made:
//!
//! - `<answer>` and `<result>`: lists of columns, see [`with_answer`].
//! - `<members>`: the members of a batch as a table, from `sql/batch.sql`.
//! - `<release>`: the release of one member, see [`release`].
//!
//! `queries/snapshot.sql` has each statement as it is sent.

#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::sync::Arc;

use tokio_postgres::Row;
use tokio_postgres::types::{ToSql, Type};

use crate::store::SHORT_RESULT;
use crate::stores::Result;

pub(super) const TEXT: Type = Type::TEXT;
pub(super) const NUMBER: Type = Type::INT8;
const TEXTS: Type = Type::TEXT_ARRAY;
const NUMBERS: Type = Type::INT8_ARRAY;
const FLAG: Type = Type::BOOL;
/// The parameter types of `distlock_acquire_or_queue`.
const ASK: &[Type] = &[TEXTS, TEXTS, TEXT, Type::INT4, NUMBER, TEXTS, FLAG, NUMBER];

/// The fields of a member in a batch of acquisitions, and in a batch of releases.
const ACQUIRE_COLUMNS: &str = "key text, token text, owner text, ttl bigint, idempotent boolean";
const RELEASE_COLUMNS: &str = "key text, token text, result text, keep bigint, unanswered boolean";

/// The number of queries that a connection may prepare.
pub(super) const PREPARED: usize = 26;

/// The values for the parameters of a query.
pub(super) type Values<'a> = &'a [&'a (dyn ToSql + Sync)];

/// The reply to a query.
pub(super) type Rows = Result<Vec<Row>>;

/// A statement, with the types of its parameters.
#[derive(Clone)]
pub(super) struct Query {
    /// The query's slot among a connection's prepared statements. A query without one is planned
    /// each time, so that its plan follows the size of the tables.
    pub(super) index: Option<usize>,
    pub(super) text: String,
    pub(super) types: &'static [Type],
    /// The form of this query for a batch. It returns one row for each member, with its
    /// `ordinality`.
    pub(super) batched: Option<Arc<Query>>,
    /// Whether the query writes a result. The backend process of such a query is never terminated.
    pub(super) saves_results: bool,
}

impl Query {
    /// Makes an unprepared query.
    pub(super) fn new(sql: &str, schema: &str, types: &'static [Type]) -> Query {
        Query {
            index: None,
            text: expand_sql(sql, schema),
            types,
            batched: None,
            saves_results: false,
        }
    }

    /// Marks the query and its batched form as saving results.
    fn saving(self) -> Query {
        let batched = self
            .batched
            .and_then(Arc::into_inner)
            .map(|batched| Arc::new(batched.saving()));
        Query {
            batched,
            saves_results: true,
            ..self
        }
    }
}

/// Strips comment lines, expands the column lists, and inserts the schema.
pub(crate) fn expand_sql(sql: &str, schema: &str) -> String {
    let code: Vec<_> = sql
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with("--"))
        .collect();
    in_schema(&with_answer(&code.join(" "), SHORT_RESULT), schema)
}

/// Expands `<answer>` to the columns of `distlock_acquire_or_queue`, and `<result>` to two columns:
/// the result if it has at most `longest` bytes, and its length in any case.
fn with_answer(sql: &str, longest: impl Display) -> String {
    let result = format!(
        "CASE WHEN octet_length(result) <= {longest} THEN result END AS result, \
         octet_length(result) AS result_bytes"
    );
    sql.replace(
        "<answer>",
        "fence, contended, refused, holder, remaining, is_first, <result>",
    )
    .replace("<result>", &result)
}

/// Replaces `public` with `schema` in the names of our tables and functions.
pub(super) fn in_schema(sql: &str, schema: &str) -> String {
    sql.replace(
        "public.distlock_",
        &format!("{}.distlock_", quoted(schema, '"')),
    )
}

/// Quotes an SQL identifier or string, and doubles the quotes inside it.
pub(super) fn quoted(text: &str, quote: char) -> String {
    format!(
        "{quote}{}{quote}",
        text.replace(quote, &format!("{quote}{quote}"))
    )
}

/// The statements for one schema.
pub(super) struct Queries {
    /// The fast path for a free exclusive lock.
    pub(super) acquire: Query,
    /// Like `acquire`, and also creates the mark of a call with `at_most_once`.
    pub(super) acquire_marking: Query,
    /// The general acquisition, which can also queue the caller.
    pub(super) ask: Query,
    /// Like `ask`, with a fast path for one reader or permit. The two share their batches.
    pub(super) ask_share: Query,
    pub(super) renew: Query,
    /// Renews one lock, and saves its result.
    pub(super) renew_saving: Query,
    /// Releases one exclusive lock without a result.
    pub(super) release: Query,
    /// Releases one lock, and saves its result. It has batches of its own, since only these have to
    /// wait for a flush.
    pub(super) release_saving: Query,
    /// Like `release_saving`, and also deletes the mark of a call with `at_most_once`.
    pub(super) release_unmarking: Query,
    /// Releases one reader or permit without a result.
    pub(super) release_share: Query,
    pub(super) release_several: Query,
    /// Issues a new fencing token to the holder of an exclusive lock.
    pub(super) fence: Query,
    /// Returns a short result, or the length of a long one.
    pub(super) result: Query,
    /// Returns a result of any length.
    pub(super) download: Query,
    /// Finds the keys that a transaction no longer keeps.
    pub(super) transactions_ended: Query,
    /// Deletes a result.
    pub(super) forget: Query,
    /// Like `ask`, and also returns the position in the queue.
    pub(super) poll: Query,
    /// Finds the renewals whose rows are locked.
    pub(super) blocked: Query,
    pub(super) heartbeat: Query,
    pub(super) status: Query,
    /// Lists the keys that may be held.
    pub(super) keys: Query,
    /// Lists the keys of results, by prefix and suffix.
    pub(super) result_keys: Query,
    /// Compares and swaps a result.
    pub(super) replace: Query,
    /// Replaces the result of a key whose lock the caller holds.
    pub(super) replace_held: Query,
    pub(super) revoke: Query,
}

impl Queries {
    #[allow(
        clippy::too_many_lines,
        reason = "a table with an entry for each query"
    )]
    pub(super) fn new(schema: &str) -> Queries {
        let mut indexes = 0..PREPARED;
        // Makes a prepared query.
        let mut query = |sql: &str, types| Query {
            index: indexes.next(),
            ..Query::new(sql, schema, types)
        };
        // Makes a prepared query with a batched form. `columns` declares the fields of a member's
        // JSON object.
        let mut batched = |sql: &str, types, batch: &str, columns: &str| {
            let members =
                include_str!("sql/batch.sql").replace("(<columns>)", &format!("({columns})"));
            let batch = with_answer(batch, "$2").replace("<members>", &format!("\n{members}"));
            Query {
                batched: Some(Arc::new(query(&batch, &[TEXT, NUMBER]))),
                ..query(sql, types)
            }
        };
        let alone = release("$1", "$2", "$3, $4", "$5");
        let member = release("key", "token", "result, keep", "unanswered");
        let [release, release_saving, release_share] = [
            ("SELECT <release>", include_str!("sql/batch_release.sql")),
            (
                "SELECT <release>",
                "SELECT <release>, ordinality FROM (<members>) m",
            ),
            (
                include_str!("sql/release_share.sql"),
                include_str!("sql/batch_release_shares.sql"),
            ),
        ]
        .map(|(single, batch)| {
            batched(
                &single.replace("<release>", &alone),
                &[TEXT, TEXT, TEXT, NUMBER, FLAG],
                &batch.replace("<release>", &member),
                RELEASE_COLUMNS,
            )
        });
        let unmarking = include_str!("sql/release_unmarking.sql").replace("<release>", &member);
        let replace = include_str!("sql/batch_replace.sql");
        let ask = batched(
            "SELECT <answer> FROM public.distlock_acquire_or_queue($1, $2, $3, $4, $5, $6, $7, $8)",
            ASK,
            include_str!("sql/batch_ask.sql"),
            "keys text[], tokens text[], owner text, mode integer, ttl bigint, \
             idempotent text[], waits boolean, patience bigint, is_plain_share boolean",
        );
        Queries {
            acquire: batched(
                "SELECT fence, <result> FROM public.distlock_acquire_free($1, $2, $3, $4, $5)",
                &[TEXT, TEXT, TEXT, NUMBER, FLAG],
                &batch_acquire("SELECT fence, <result>, ordinality FROM answers"),
                ACQUIRE_COLUMNS,
            ),
            acquire_marking: batched(
                include_str!("sql/acquire_marking.sql"),
                &[TEXT, TEXT, TEXT, NUMBER, FLAG, TEXT, TEXT, NUMBER],
                &batch_acquire(include_str!("sql/batch_acquire_marking.sql")),
                &format!("{ACQUIRE_COLUMNS}, mark_key text, mark text, keep bigint"),
            ),
            release,
            release_saving: release_saving.saving(),
            release_unmarking: batched(
                &unmarking.replace(
                    "(<members>) m",
                    "(VALUES ($1, $2, $3, $4, $5, $6, 1)) \
                     m (key, token, result, keep, unanswered, mark_key, ordinality)",
                ),
                &[TEXT, TEXT, TEXT, NUMBER, FLAG, TEXT],
                &unmarking,
                &format!("{RELEASE_COLUMNS}, mark_key text"),
            )
            .saving(),
            release_share,
            replace: batched(
                &replace.replace(
                    "<members>",
                    "SELECT $1 AS key, $2 AS old, $3 AS new, $4 AS keep, 1 AS ordinality",
                ),
                &[TEXT, TEXT, TEXT, NUMBER],
                replace,
                "key text, old text, new text, keep bigint",
            ),
            download: batched(
                "SELECT public.distlock_result($1) AS result",
                &[TEXT],
                "SELECT public.distlock_result(key) AS result, ordinality FROM (<members>) m",
                "key text",
            ),
            ask_share: Query {
                batched: ask.batched.clone(),
                ..query(include_str!("sql/ask_share.sql"), ASK)
            },
            ask,
            renew: query(
                include_str!("sql/renew.sql"),
                &[TEXTS, TEXTS, NUMBERS, FLAG],
            ),
            renew_saving: query(
                "SELECT CASE WHEN public.distlock_renew_saving($1, $2, $3, $4, $5, $6) THEN true \
                 ELSE public.distlock_renew_saving($1, $2 || '.revoked', $3, $4, $5, false) END",
                &[TEXT, TEXT, NUMBER, TEXT, NUMBER, FLAG],
            )
            .saving(),
            release_several: query(&release_several(), &[TEXTS, TEXTS, Type::BOOL_ARRAY]),
            fence: query(
                "UPDATE public.distlock_locks SET fence = public.distlock_fence(fence) \
                 WHERE key = $1 AND token IN ($2, $2 || '.revoked') \
                 AND expires > clock_timestamp() RETURNING fence",
                &[TEXT, TEXT],
            ),
            result: query(
                "SELECT <result> FROM public.distlock_result($1) result",
                &[TEXT],
            ),
            transactions_ended: query(include_str!("sql/transactions_ended.sql"), &[TEXTS]),
            forget: query(
                "DELETE FROM public.distlock_results WHERE key = $1 \
                 RETURNING expires > clock_timestamp()",
                &[TEXT],
            ),
            poll: Query::new(include_str!("sql/poll.sql"), schema, ASK),
            blocked: Query::new(include_str!("sql/blocked.sql"), schema, &[TEXTS, TEXTS]),
            heartbeat: Query::new(
                include_str!("sql/heartbeat.sql"),
                schema,
                &[TEXTS, TEXTS, TEXTS, NUMBER],
            ),
            status: Query::new(include_str!("sql/status.sql"), schema, &[TEXTS]),
            keys: Query::new(include_str!("sql/keys.sql"), schema, &[TEXT, TEXT]),
            result_keys: Query::new(
                include_str!("sql/result_keys.sql"),
                schema,
                &[TEXT, TEXT, TEXT],
            ),
            replace_held: Query::new(
                include_str!("sql/replace_held.sql"),
                schema,
                &[TEXT, TEXT, TEXT, NUMBER],
            )
            .saving(),
            revoke: Query::new(include_str!("sql/revoke.sql"), schema, &[TEXT, TEXTS]),
        }
    }
}

/// Returns `sql/batch_acquire.sql` with this end.
fn batch_acquire(select: &str) -> String {
    include_str!("sql/batch_acquire.sql").replace("\n<select>", &format!("\n{select}"))
}

/// Returns an SQL expression that releases a lock, whether it is revoked or not. `result` is two
/// arguments: the result, and how long to keep it.
fn release(key: &str, token: &str, result: &str, unanswered: &str) -> String {
    format!(
        "CASE WHEN public.distlock_release({key}, {token}, {result}, {unanswered}) THEN true \
         ELSE public.distlock_release({key}, {token} || '.revoked', {result}, false) END"
    )
}

/// Returns a statement that releases several locks in key order, and returns whether each was held
/// in the order of the parameters.
fn release_several() -> String {
    format!(
        "SELECT held FROM (SELECT l.index, {} held \
         FROM unnest($1, $2, $3) WITH ORDINALITY AS l (key, token, unanswered, index) \
         ORDER BY l.key) released ORDER BY index",
        release("l.key", "l.token", "NULL, NULL", "l.unanswered")
    )
}
