//! Sample user code that runs a query in a transaction. Its error type contains a reference.

use std::borrow::Cow;
use std::fmt;

use distlock::LockError;

pub(crate) type Reply = Cow<'static, str>;
pub(crate) type Error = Failure<'static>;

pub(crate) async fn work(api: String) -> Result<Reply, Error> {
    let pool = sqlx::PgPool::connect(&api).await?;
    let mut transaction = pool.begin().await?;
    let query = sqlx::query_scalar("SELECT 'pong'");
    let reply: String = query.fetch_one(&mut *transaction).await?;
    transaction.commit().await?;
    Ok(reply.into())
}

#[derive(Debug)]
pub(crate) struct Failure<'a>(&'a str);

impl fmt::Display for Failure<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl From<LockError> for Failure<'_> {
    fn from(_: LockError) -> Self {
        Failure("the lock failed")
    }
}

impl From<sqlx::Error> for Failure<'_> {
    fn from(_: sqlx::Error) -> Self {
        Failure("the query failed")
    }
}
