//! Runs a request on the shared pool's runtime.
//!
//! If a caller awaited the reply on its own runtime, it would hold on to its connection for as long
//! as that runtime was blocked. A few such callers would stall every runtime that shares the pool.

use std::error::Error;
use std::sync::Arc;

use bytes::BytesMut;
use tokio::runtime::Handle;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};

use super::pools::{Pools, Purpose};
use crate::base::erased::boxed;
use crate::builtin::net::link::Task;
use crate::builtin::postgres::connecting::limits::Limits;
use crate::builtin::postgres::queries::{Query, Rows, Values};
use crate::store::StoreError;

impl Pools {
    /// Runs [`query_alone`](Self::query_alone)'s request in a task on `runtime`. Dropping this
    /// future cancels the task.
    pub(crate) async fn forward(
        self: &Arc<Self>,
        runtime: &Handle,
        purpose: Purpose,
        query: &Query,
        values: Values<'_>,
        limits: Limits,
    ) -> Rows {
        let encoded: Result<Vec<_>, _> = values.iter().zip(query.types).map(encode).collect();
        let encoded = encoded?;

        let (pools, query) = (self.clone(), query.clone());
        let request = runtime.spawn(boxed(async move {
            let values: Vec<&(dyn ToSql + Sync)> = encoded.iter().map(|it| it as _).collect();
            pools.query_here(purpose, &query, &values, limits).await
        }));

        let _cancel_on_drop = Task::of(&request);
        request.await.unwrap_or_else(|_| {
            Err(StoreError::unanswered(
                "the store's background thread has stopped",
            ))
        })
    }
}

/// An owned parameter in PostgreSQL's binary format. `None` represents NULL.
#[derive(Debug)]
struct Encoded(Option<BytesMut>);

fn encode((value, kind): (&&(dyn ToSql + Sync), &Type)) -> Result<Encoded, StoreError> {
    let mut bytes = BytesMut::new();
    match value.to_sql_checked(kind, &mut bytes) {
        Ok(IsNull::No) => Ok(Encoded(Some(bytes))),
        Ok(IsNull::Yes) => Ok(Encoded(None)),
        Err(error) => Err(StoreError::permanent(format!(
            "failed to encode a query parameter: {error}"
        ))),
    }
}

impl ToSql for Encoded {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        let Some(bytes) = &self.0 else {
            return Ok(IsNull::Yes);
        };
        out.extend_from_slice(bytes);
        Ok(IsNull::No)
    }

    /// Accepts any type, because `encode` has checked it.
    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}
