//! Reads what a server answers.

use tokio_postgres::types::FromSqlOwned;
use tokio_postgres::{Error, Row};

use crate::store::StoreError;
use crate::stores::Result;

/// The row that a server answers with.
pub(super) struct MaybeRow<'a>(pub(super) Option<&'a Row>);

impl MaybeRow<'_> {
    pub(super) fn get<T: FromSqlOwned>(&self, column: &str) -> Result<Option<T>> {
        self.0
            .map_or(Ok(None), |row| row.try_get(column).map_err(unexpected))
    }
}

/// The first column of all rows.
pub(super) fn column<T: FromSqlOwned>(rows: &[Row]) -> Result<Vec<T>> {
    rows.iter()
        .map(|row| row.try_get(0).map_err(unexpected))
        .collect()
}

fn unexpected(error: Error) -> StoreError {
    StoreError::permanent(
        "the functions of distlock in the database are those of another version: call \
         `LockManager::migrate`",
    )
    .with_source(error)
}
