//! The releases that the usual single command doesn't cover.

use std::slice::from_ref;

use super::Server;
use crate::clock::Time;
use crate::store::{Answer, Lock, Released, StoreError};
use crate::stores::redis::operations::eval::too_few;
use crate::stores::redis::protocol::scripts::{FREE, RELEASE};
use crate::stores::redis::transport::connection::since;

impl Server {
    /// Releases a lock without a look at its queue, which may be on another node of the cluster for a moment. Waiting callers find out when
    /// they ask again.
    pub(crate) async fn release_alone(&self, lock: &Lock<'_>) -> Result<Released, StoreError> {
        self.connection(lock.timeout).await?.run(&FREE, lock).await.map(released)
    }

    pub(super) async fn release_all(&self, locks: &[Lock<'_>], answer: Answer<'_, Released>) {
        let begin = Time::now();
        let answers = self.run_all(&RELEASE, locks).await;
        for (index, released_one) in self.release_again(locks, answers, begin).await.into_iter().enumerate() {
            answer(index, released_one.map(released));
        }
    }

    /// Releases a lock that others may wait for, unless `answer` says that the server couldn't be asked for the usual release.
    pub(super) async fn release_by_script(
        &self,
        lock: &Lock<'_>,
        mut answer: Result<i64, StoreError>,
        begin: Time,
    ) -> Result<Released, StoreError> {
        if answer.is_ok() {
            answer = self.connection(lock.timeout).await?.release(&since(begin, lock)).await;
        }
        match answer {
            Err(error) if error.is_interrupted() => {
                let answer = self.release_again(from_ref(lock), vec![Err(error)], begin).await.pop();
                answer.unwrap_or_else(too_few).map(released)
            }
            answer => answer.map(released),
        }
    }

    /// Sends releases once more if the connection turned out to be closed: the server may have closed an idle one. From now on "not held" says
    /// nothing, because the first request may have released the lock.
    async fn release_again(
        &self,
        locks: &[Lock<'_>],
        answers: Vec<Result<i64, StoreError>>,
        begin: Time,
    ) -> Vec<Result<i64, StoreError>> {
        if !answers.iter().any(|answer| answer.as_ref().is_err_and(StoreError::is_interrupted)) {
            return answers;
        }
        let locks: Vec<_> = locks.iter().map(|lock| since(begin, lock)).collect();
        let again = match locks.as_slice() {
            [lock] => vec![async { self.connection(lock.timeout).await?.release(lock).await }.await],
            locks => self.run_all(&RELEASE, locks).await,
        };
        let better = |(first, again): (Result<i64, _>, Result<i64, _>)| match (first, again) {
            (Err(_), Ok(1)) => Ok(1),
            (first, _) => first,
        };
        answers.into_iter().zip(again).map(better).collect()
    }
}

/// What a release has answered.
pub(super) fn released(answer: i64) -> Released {
    Released { held: answer == 1, settled: true }
}
