//! The releases that the usual single command doesn't cover.
//!
//! They are sent once more if the connection turns out to be closed: the server may have closed an
//! idle one. From then on "not held" says nothing, because the first request may have released the
//! lock.

use super::Server;
use crate::clock::Time;
use crate::store::{Answer, Lock, Released, StoreError};
use crate::stores::Result;
use crate::stores::redis::protocol::scripts::{FREE, RELEASE};
use crate::stores::redis::transport::connection::since;

impl Server {
    /// Releases a lock without a look at its queue, which may be on another node of the cluster for
    /// a moment. Waiting callers find out when they ask again.
    pub(crate) async fn release_alone(&self, lock: &Lock<'_>) -> Result<Released> {
        self.connection(lock.timeout)
            .await?
            .run(&FREE, lock)
            .await
            .map(released)
    }

    pub(super) async fn release_all(&self, locks: &[Lock<'_>], answer: Answer<'_, Released>) {
        let begin = Time::now();
        let mut answers = self.run_all(&RELEASE, locks).await;
        if answers
            .iter()
            .any(|answer| answer.as_ref().is_err_and(StoreError::is_interrupted))
        {
            let locks: Vec<_> = locks.iter().map(|lock| since(begin, lock)).collect();
            let again = self.run_all(&RELEASE, &locks).await;
            for (first, again) in answers.iter_mut().zip(again) {
                if first.is_err() && matches!(again, Ok(1)) {
                    *first = again;
                }
            }
        }
        for (index, freed) in answers.into_iter().enumerate() {
            answer(index, freed.map(released));
        }
    }

    /// Releases a lock that others may wait for, unless `answer` says that the server couldn't be
    /// asked for the usual release.
    pub(super) async fn release_by_script(
        &self,
        lock: &Lock<'_>,
        mut answer: Result<i64>,
        begin: Time,
    ) -> Result<Released> {
        if answer.is_ok() {
            answer = self
                .connection(lock.timeout)
                .await?
                .release(&since(begin, lock))
                .await;
        }
        if answer.as_ref().is_err_and(StoreError::is_interrupted) {
            let lock = since(begin, lock);
            if let Ok(connection) = self.connection(lock.timeout).await
                && let Ok(1) = connection.release(&lock).await
            {
                answer = Ok(1);
            }
        }
        answer.map(released)
    }
}

/// What a release has answered.
pub(super) fn released(answer: i64) -> Released {
    Released {
        held: answer == 1,
        settled: true,
    }
}
