//! SQL statements that perform `hold` and `save` with any database driver.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::iter::successors;
use std::sync::Arc;

#[cfg(feature = "idempotent")]
use serde_json::{Value, json};
use tokio_postgres::error::SqlState;

use super::locks::{Covered, Receiver};
use crate::base::sync::Mutex;
use crate::base::text::OneLine;
#[cfg(feature = "idempotent")]
use crate::call::saved_text;
use crate::lease::Lease;
use crate::manager::expand_sql;
use crate::store::StoreError;
use crate::types::error::invalid;
use crate::{LockError, LostReason};

/// An SQL statement that performs [`hold`](super::hold) or `save`, for use with libraries such as
/// Diesel.
///
/// The statement has one parameter, of type `text`.
///
/// Execute it inside your transaction. If you execute it on a pool, or on a connection outside a
/// transaction, it succeeds but doesn't protect anything.
///
/// The statement fails with SQLSTATE `DL001` if the lock has been lost, isn't in the transaction's
/// snapshot or belongs to another transaction. It fails with `DL002` if the key already has a
/// result.
#[must_use = "the statement does nothing until you execute it in your transaction"]
pub struct Statement {
    sql: &'static str,
    parameter: String,
    lease: Lease,
}

/// Returns a statement that has the same effect as [`hold`](super::hold).
///
/// # Errors
///
/// - [`LockError::Lost`] if the lease is no longer valid.
/// - [`LockError::InvalidOption`] if the lease comes from a store other than PostgreSQL.
pub fn hold_statement(lease: &Lease) -> Result<Statement, LockError> {
    Ok(Statement {
        sql: sql(Function::Hold, lease)?,
        parameter: Covered::by(lease).hold(Receiver::Statement).to_string(),
        lease: lease.clone(),
    })
}

/// Returns a statement that has the same effect as [`save`](super::save).
///
/// After you call this function, distlock no longer saves the result when it releases the lock. You
/// must execute the statement to save the result.
///
/// # Errors
///
/// Returns the same errors as [`hold_statement`]. Also returns [`LockError::InvalidOption`] if the
/// call isn't [idempotent](crate::LockRequest::idempotent).
#[cfg(feature = "idempotent")]
pub fn save_statement<T: serde::Serialize>(
    lease: &Lease,
    result: &T,
) -> Result<Statement, LockError> {
    let mark = lease
        .request()
        .result_key()
        .and_then(|key| lease.mark_deletion(key));
    let function = match mark {
        Some(_) => Function::SaveAndUnmark,
        None => Function::Save,
    };
    let sql = sql(function, lease)?;

    let mut call = saving_call(lease, result, Receiver::Statement)?;
    if let (Some(mark), Some(call)) = (mark, call.as_object_mut()) {
        call.insert("mark".to_owned(), json!([mark.key, mark.text]));
    }

    Ok(Statement {
        sql,
        parameter: call.to_string(),
        lease: lease.clone(),
    })
}

impl Statement {
    /// Returns the SQL, which refers to the lock manager's schema.
    pub fn sql(&self) -> &'static str {
        self.sql
    }

    /// Returns the value for `$1`.
    pub fn parameter(&self) -> &str {
        &self.parameter
    }

    /// Converts the error that your database library returned for this statement into a
    /// `LockError`.
    ///
    /// If the lock is no longer held, this method marks the lease as lost and returns
    /// [`LockError::Lost`]. Any other failure becomes a [`LockError::Store`], with the cause as its
    /// source. This includes the case where the transaction's snapshot is older than the lock.
    pub fn explain(&self, error: impl Into<Box<dyn Error + Send + Sync>>) -> LockError {
        let error = error.into();

        // Identify the error by its message, because Diesel discards SQLSTATE codes that it doesn't
        // recognize. This works in any locale, because the server doesn't translate messages from
        // distlock's own SQL functions.
        let causes = successors(Some(&*error as &(dyn Error + 'static)), |error| {
            (*error).source()
        });
        let texts: Vec<String> = causes.clone().map(ToString::to_string).collect();
        let says = |message: &str| texts.iter().any(|text| text.contains(message));

        let covered = Covered::by(&self.lease);
        let is_gone = |lease: &&Lease| {
            let mut keys = lease.roots().into_iter().flat_map(Lease::keys);
            keys.any(|key| says(&format!("the lock `{key}` is not held any more")))
        };
        if let Some(lease) = covered.leases().iter().find(is_gone) {
            return lost(lease);
        }

        let is_reused = |root: &&Lease| root.with_holds(|holds| !holds.keepers.is_empty());
        if let Some(root) = covered.roots().into_iter().find(is_reused)
            && says("the lock `kept by another transaction`")
        {
            let key = root.key().to_owned();
            return LockError::WouldDeadlock { key };
        }

        // The server does translate this message, so prefer its code where the driver has one.
        let mut codes = causes.filter_map(|it| it.downcast_ref::<tokio_postgres::Error>()?.code());
        let has_timed_out =
            codes.any(|code| *code == SqlState::LOCK_NOT_AVAILABLE) || says("lock timeout");
        if let Some(nested) = covered.leases().iter().find(|it| it.is_nested())
            && has_timed_out
        {
            let holder = "the open transaction of another nested call".to_owned();
            return LockError::busy(nested.key(), holder, nested.remaining());
        }

        let is_hidden = |level: &&str| says(&format!("the lock `invisible under {level}`"));
        if let Some(level) = ["REPEATABLE READ", "SERIALIZABLE"]
            .into_iter()
            .find(is_hidden)
        {
            let text = format!(
                "this {level} transaction can't see the lock. Either the transaction took \
                         its snapshot before the lock was acquired, or the lock was just lost. \
                         Acquire the lock before the transaction's first query, or use READ \
                         COMMITTED"
            );
            return self.failed(StoreError::permanent(text));
        }

        let text = format!(
            "the request to the transaction's database failed: {}",
            OneLine(&error.to_string())
        );
        // These messages identify permanent errors. The last two come from PostgreSQL itself, so a
        // server with a non-English locale translates them. They then don't match, and the error is
        // treated as transient.
        let needs_fix = [
            "already has a result",
            "does not exist",
            "permission denied",
        ]
        .into_iter()
        .any(says);
        let source = if needs_fix {
            StoreError::permanent(text)
        } else {
            StoreError::transient(text)
        };
        self.failed(source.with_source(error))
    }

    pub(super) fn failed(&self, source: StoreError) -> LockError {
        let operation = format!("hold on to lock `{}` in a transaction", self.lease.key());
        LockError::store(operation, source)
    }
}

/// Marks `lease` and the leases that it depends on as lost, and returns the error.
fn lost(lease: &Lease) -> LockError {
    for root in lease.roots() {
        root.lose(LostReason::Gone, 0);
    }
    lease.lost_error(LostReason::Gone)
}

/// Omits the statement's parameter, because it can include a call's result, which may contain
/// secrets.
impl fmt::Debug for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Statement")
            .field("sql", &self.sql)
            .finish_non_exhaustive()
    }
}

/// The kind of a statement, which selects its SQL.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
enum Function {
    Hold,
    Save,
    /// Saves the result of an at-most-once call, and deletes its mark.
    SaveAndUnmark,
}

/// Returns the SQL for `function` in the lock manager's schema. sqlx 0.9 accepts only
/// `&'static str`, so the text is interned: one string is leaked for each schema and each
/// of the at most 24 variants that is used.
fn sql(function: Function, lease: &Lease) -> Result<&'static str, LockError> {
    type Texts = BTreeMap<(Function, &'static str, [bool; 2], Arc<str>), &'static str>;
    static TEXTS: Mutex<Texts> = Mutex::new(BTreeMap::new());

    let covered = Covered::by(lease);
    covered.leases().iter().try_for_each(Lease::ensure_held)?;
    let schema = lease.request().schema.clone().ok_or_else(|| {
        invalid(
            "url",
            "a transaction can only hold locks that are stored in PostgreSQL; use a `postgres://` \
             URL",
        )
    })?;

    // The SQL only checks that the newest lock is visible to the transaction. A snapshot that
    // includes the newest lock also includes the older locks.
    let newest = covered.roots().into_iter().next().unwrap_or(lease);
    let table = if newest.settings().mode.is_shared() {
        "callers"
    } else {
        "locks"
    };

    let needed = [
        covered.leases().iter().any(Lease::is_nested),
        !covered.keepers().is_empty(),
    ];

    let mut texts = TEXTS.lock();
    let text = texts.entry((function, table, needed, schema));
    Ok(text.or_insert_with_key(|(.., schema)| {
        let (before, function, newest) = match function {
            Function::Hold => ("", "hold", "0"),
            Function::Save => ("", "save", "locks,0"),
            Function::SaveAndUnmark => (include_str!("unmark.sql"), "save", "locks,0"),
        };
        let branches = [
            include_str!("take_turns.sql"),
            include_str!("check_keepers.sql"),
        ];
        let branches = branches.into_iter().zip(needed);
        let branches: String = branches
            .filter_map(|(sql, is_needed)| is_needed.then_some(sql))
            .collect();

        let sql = [before, include_str!("in_snapshot.sql")]
            .concat()
            .replace("<branches>", &branches)
            .replace("<function>", function)
            .replace("<table>", table)
            .replace("<newest>", newest);
        expand_sql(&sql, schema).leak()
    }))
}

/// Returns the parameter for `SELECT distlock_hold($1)`.
///
/// Prefer [`hold_statement`], which fills in the schema and can interpret errors for you. Only that
/// statement lets a later call in the same transaction reuse an exclusive lock. If this call has
/// reused one, `distlock_hold` fails.
pub fn hold_parameter(lease: &Lease) -> String {
    Covered::by(lease).hold(Receiver::Function).to_string()
}

/// Returns the parameter for `SELECT distlock_save($1)`.
///
/// Prefer [`save_statement`], which fills in the schema and can interpret errors for you. It also
/// deletes the call's mark in the same transaction.
///
/// # Errors
///
/// Returns [`LockError::InvalidOption`] if the call isn't
/// [idempotent](crate::LockRequest::idempotent).
#[cfg(feature = "idempotent")]
pub fn save_parameter<T: serde::Serialize>(lease: &Lease, result: &T) -> Result<String, LockError> {
    Ok(saving_call(lease, result, Receiver::Function)?.to_string())
}

/// Builds the argument for `distlock_save`, and records that the transaction will save the result.
#[cfg(feature = "idempotent")]
fn saving_call<T: serde::Serialize>(
    lease: &Lease,
    result: &T,
    receiver: Receiver,
) -> Result<Value, LockError> {
    let request = lease.request();
    let (Some(key), Some(keep)) = (request.result_key(), request.settings.idempotent) else {
        return Err(invalid(
            "idempotent",
            "`save` requires an idempotent call, but this call doesn't set `idempotent`",
        ));
    };

    let result = saved_text(result, lease);
    // The transaction saves the result, so the release must not.
    lease.set_saved_in_transaction(true);

    let keep = u64::try_from(keep.as_millis()).unwrap_or(u64::MAX);
    let locks = Covered::by(lease).hold(receiver);
    Ok(json!({ "locks": locks, "key": key.as_str(), "result": result, "keep": keep }))
}
