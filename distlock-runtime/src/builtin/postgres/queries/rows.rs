//! Reads typed values from the rows of a reply.

use tokio_postgres::types::FromSqlOwned;
use tokio_postgres::{Error, Row};

use crate::builtin::Result;
use crate::store::StoreError;
use crate::types::advice::Advice;

/// A row that may be missing. A missing row reads as NULL in every column.
pub(crate) struct MaybeRow<'a>(pub(crate) Option<&'a Row>);

impl MaybeRow<'_> {
    /// Returns the value of a column, or `None` for NULL.
    pub(crate) fn get<T: FromSqlOwned>(&self, column: &str) -> Result<Option<T>> {
        self.0
            .map_or(Ok(None), |row| row.try_get(column).map_err(unexpected))
    }
}

/// Returns the first column of all rows.
pub(crate) fn column<T: FromSqlOwned>(rows: &[Row]) -> Result<Vec<T>> {
    rows.iter()
        .map(|row| row.try_get(0).map_err(unexpected))
        .collect()
}

/// Returns the error for a column that is missing or has an unexpected type.
fn unexpected(error: Error) -> StoreError {
    StoreError::permanent(format!(
        "the SQL functions in the database were created by another version of distlock; {} to \
         update them",
        Advice::Migrate
    ))
    .with_source(error)
}
