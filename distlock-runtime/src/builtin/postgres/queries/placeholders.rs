//! Expands the placeholders in the store's SQL. `snapshot.sql` shows the expanded statements.
//!
//! | Placeholder | Stands for | Expanded by |
//! |---|---|---|
//! | `<select>` | the end of `sql/batch_acquire.sql` | [`fill`] |
//! | `<release>` | the release of one lock | [`with_release`] |
//! | `<without_flush>` | a true condition that makes the commit asynchronous | [`with_release`] |
//! | `<with_flush>` | a column that makes the commit wait for the disk | [`with_flush`] |
//! | `<members>` | a query with a row for each request | [`for_batch`], or [`fill`] for one request |
//! | `<alias>` | the name of that table, and maybe of its columns | [`fill`] |
//! | `<answer>`, `<result>` | lists of columns | [`with_answer`] |
//!
//! A placeholder's replacement may contain placeholders from further down the table, so they are
//! expanded from top to bottom.

use std::fmt::Display;

use crate::store::HolderKind;

/// The SQL expressions that a statement passes to `distlock_release`.
pub(super) struct ReleaseArguments {
    pub(super) key: &'static str,
    pub(super) token: &'static str,
    pub(super) result: &'static str,
    pub(super) keep: &'static str,
    pub(super) unanswered: &'static str,
}

impl ReleaseArguments {
    /// The parameters of a statement for one lock.
    pub(super) const PARAMETERS: ReleaseArguments = ReleaseArguments {
        key: "$1",
        token: "$2",
        result: "$3",
        keep: "$4",
        unanswered: "$5",
    };

    /// The columns of `<members>`.
    pub(super) const COLUMNS: ReleaseArguments = ReleaseArguments {
        key: "key",
        token: "token",
        result: "result",
        keep: "keep",
        unanswered: "unanswered",
    };
}

/// Lets a release commit without waiting for the disk or a standby, unless it saves a result.
///
/// The next grant flushes the log, which includes the release. If a crash or a failover comes
/// before that, the release may be undone, and the lock is freed when its lease expires.
const WITHOUT_FLUSH: &str = "set_config('synchronous_commit', 'off', true) IS NOT NULL";

/// Expands `<release>` to an expression that releases a lock, whether it is revoked or not. Also
/// expands `<without_flush>`.
pub(super) fn with_release(sql: &str, arguments: &ReleaseArguments) -> String {
    let ReleaseArguments {
        key,
        token,
        result,
        keep,
        unanswered,
    } = arguments;
    // The second `distlock_release` passes `false`, so it leaves no tombstone. A tombstone only
    // serves to block a late acquisition, and acquisitions never use a token that ends in
    // `.revoked`.
    let release = format!(
        "CASE WHEN public.distlock_release({key}, {token}, {result}, {keep}, {unanswered}) \
         THEN true \
         ELSE public.distlock_release({key}, {token} || '.revoked', {result}, {keep}, false) END"
    );
    fill(
        &fill(sql, "<release>", &release),
        "<without_flush>",
        WITHOUT_FLUSH,
    )
}

/// Expands `<with_flush>`, for a statement that may write a mark. A function starts as soon as its
/// mark is committed, so that commit must survive a crash even if the session has turned off
/// `synchronous_commit`. Any other value of that setting is kept.
pub(super) fn with_flush(sql: &str) -> String {
    let column = "CASE WHEN current_setting('synchronous_commit') = 'off' \
                  THEN set_config('synchronous_commit', 'on', true) END AS flush";
    fill(sql, "<with_flush>", column)
}

/// Returns the column `is_unmarked`, which says whether the key of a granted lock has no mark. `key`
/// is the SQL expression for the mark's key.
///
/// A subquery would use the statement's snapshot, and miss the mark of an attempt that ended while
/// the statement was running. The function takes a new snapshot, after the lock has been granted.
pub(super) fn unmarked_column(key: &str) -> String {
    format!(
        "CASE WHEN fence IS NOT NULL THEN public.distlock_result({key}) IS NULL END AS is_unmarked"
    )
}

/// Expands the statement for a batch. In the statement, `$1` is a JSON array of the members, and
/// `$2` is the maximum length of a result returned in a row. `columns` declares the members'
/// fields.
pub(super) fn for_batch(sql: &str, columns: &str) -> String {
    let members = fill(include_str!("../sql/batch.sql"), "<columns>", columns);
    // Add a newline, because `batch.sql` begins with a comment, and comments are stripped only at
    // the start of a line. A leftover comment would swallow the rest of the statement when the
    // lines are joined.
    let sql = fill(sql, "<members>", &format!("\n{members}"));
    with_answer(&sql, "m.keys", "$2")
}

/// Expands `<answer>` and `<result>`.
///
/// `<answer>` becomes the columns of `distlock_acquire_or_queue`. `<result>` becomes two columns:
/// the result (NULL if it exceeds `longest` bytes) and its length. `keys` is the SQL array of
/// requested keys.
pub(super) fn with_answer(sql: &str, keys: &str, longest: impl Display) -> String {
    // Check for a revoked holder in the statement itself. We can't add this check to
    // `distlock_acquire_or_queue`, because several versions of distlock share that function.
    let holder = format!(
        "CASE WHEN holder IS NOT NULL THEN holder || coalesce((SELECT '{}' \
         FROM public.distlock_locks r WHERE r.key = {keys}[refused] \
         AND right(r.token, 8) = '.revoked' AND r.expires > now()), '') END AS holder",
        HolderKind::Revoked.suffix()
    );
    let answer = format!("fence, contended, refused, {holder}, remaining, is_first, <result>");

    // Leave out large results, so that the reply fits into the socket's buffers. Otherwise, a
    // client that stops reading would keep the statement's rows locked.
    let result = format!(
        "CASE WHEN octet_length(result) <= {longest} THEN result END AS result, \
         octet_length(result) AS result_bytes"
    );
    fill(&fill(sql, "<answer>", &answer), "<result>", &result)
}

/// Replaces a placeholder with `text`, except in comments.
pub(crate) fn fill(sql: &str, placeholder: &str, text: &str) -> String {
    let mut filled = String::new();
    for line in sql.split_inclusive('\n') {
        // A comment may mention the placeholder, and a multi-line replacement would break out of
        // the comment.
        if is_comment(line) {
            filled.push_str(line);
        } else {
            filled.push_str(&line.replace(placeholder, text));
        }
    }
    filled
}

pub(super) fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with("--")
}
