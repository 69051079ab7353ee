//! Saves results as persistent znodes, and deletes them after they expire.
//!
//! TTL nodes are disabled on servers by default, so distlock implements expiry itself. The first
//! line of a result's data is the number of milliseconds to retain it, measured from the znode's
//! `mtime` on the leader's clock. Readers ignore an expired result, and a [sweep](Session::sweep)
//! deletes it.
//!
//! A sweep claims a folder by writing [`UNFINISHED`] to it, and clears that data when it is done.
//! If a process exits in the middle of a sweep, other processes leave the folder alone only for
//! [`CLAIM`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::Mutex;
use zookeeper_client::MultiWriteError::OperationFailed;
use zookeeper_client::{CreateMode, Error, MultiWriteError, Stat};

use super::batches::Operation::{Create, Delete, SetData};
use super::session::Session;
use crate::base::clock::Time;
use crate::base::erased::join_all;
use crate::builtin::coordination::Replaced;
use crate::store::{Lock, Replacement, SHORT_RESULT, Save, SavedResult};

/// The minimum time between a completed sweep of a folder and its next sweep by any process.
const SWEEP: Duration = Duration::from_secs(3_600);

/// How long an unfinished sweep prevents other processes from sweeping the same folder.
const CLAIM: Duration = Duration::from_secs(10);

/// The data of a folder whose last sweep hasn't finished.
const UNFINISHED: &[u8] = b"sweeping";

/// The number of results that a sweep works on at a time.
const SWEEP_CONCURRENCY: usize = 16;

/// Returns the data of a result's znode.
pub(super) fn encode(save: &Save<'_>) -> Vec<u8> {
    format!("{}\n{}", save.keep.as_millis(), save.result).into_bytes()
}

impl Session {
    /// Returns a result and its remaining time, or `None` if it has expired. Malformed data is
    /// treated as a result that never expires, so that it can't cause a function to run again.
    fn decode(&self, data: &[u8], stat: &Stat) -> Option<(String, SavedResult)> {
        let text = String::from_utf8_lossy(data);
        let Some((keep, result)) = split(&text) else {
            return Some((text.into_owned(), SavedResult::lasting(None)));
        };

        let left = keep.checked_sub(self.age(stat))?;
        Some((result.to_owned(), SavedResult::lasting(Some(left))))
    }

    /// Returns the size of a key's result in bytes, even if it has expired.
    pub(super) async fn result_length(&self, key: &str) -> Result<Option<usize>, Error> {
        Ok(self
            .batches
            .look_up(&self.layout.result(key))
            .await?
            .map(|stat| stat.data_length.unsigned_abs() as usize))
    }

    /// Reads a key's result and its remaining time. Returns `None` if it is missing or has expired.
    pub(super) async fn result(&self, key: &str) -> Result<Option<(String, SavedResult)>, Error> {
        match self.client.get_data(&self.layout.result(key)).await {
            Ok((data, stat)) => Ok(self.decode(&data, &stat)),
            Err(Error::NoNode) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Deletes the result that `lock` refers to. Returns whether there was one.
    ///
    /// An expired result is left for the sweep, which may have already read its version. If we
    /// deleted the result here, a new result could be created with that same version, and the sweep
    /// would delete the new result by mistake.
    pub(super) async fn forget(&self, lock: &Lock<'_>) -> Result<bool, Error> {
        let path = &self.layout.result(lock.key);

        // A follower may lag behind the leader, so a `sync` is pipelined before the read.
        let synced = self.client.sync("/");
        let found = self.client.get_data(path);
        synced.await?;

        let deleted = match found.await {
            Ok((data, stat)) => match self.decode(&data, &stat) {
                Some((result, _)) if lock.may_forget(&result) => {
                    self.client.delete(path, Some(stat.version)).await
                }
                _ => return Ok(false),
            },
            Err(error) => Err(error),
        };

        if matches!(deleted, Err(Error::NoNode | Error::BadVersion)) {
            Ok(false)
        } else {
            deleted.map(|()| true)
        }
    }

    /// Replaces or deletes a key's result, provided that the result matches `replacement.old` and
    /// the key has no parent znode. Saving a key's first result takes one request. Any other write
    /// must first read the result and its version.
    ///
    /// A recreated znode reuses its version numbers. If the result is deleted and recreated between
    /// the read and the write, the stale version can match, and the write then overwrites the new
    /// result. Skipping the write once `deadline` has passed narrows that window, but doesn't close
    /// it.
    pub(super) async fn replace_result(
        &self,
        key: &str,
        replacement: Replacement<'_>,
        deadline: Time,
    ) -> Result<Replaced, Error> {
        if self.lacks_delete_on_root.load(Ordering::Relaxed) {
            return Ok(Replaced::Contended);
        }

        if replacement.old.is_none() && self.write_result(key, replacement, None).await? {
            return Ok(Replaced::Done);
        }

        // A follower may lag behind the leader, so a `sync` is pipelined before the read.
        let synced = self.client.sync("/");
        let stored = self.client.get_data(&self.layout.result(key));
        synced.await?;
        let (found, version) = match stored.await {
            Ok((data, stat)) => (self.decode(&data, &stat), Some(stat.version)),
            Err(Error::NoNode) => (None, None),
            Err(error) => return Err(error),
        };

        let found = found.map(|(text, _)| text);
        if found.as_deref() != replacement.old {
            return Ok(Replaced::Found(found));
        }

        if Time::now() < deadline && self.write_result(key, replacement, version).await? {
            Ok(Replaced::Done)
        } else {
            Ok(Replaced::Contended)
        }
    }

    /// Writes a result, provided that its znode has this `version`, or doesn't exist if `version`
    /// is `None`. Returns `false` if that condition fails, or if the key may have a parent znode.
    async fn write_result(
        &self,
        key: &str,
        replacement: Replacement<'_>,
        version: Option<i32>,
    ) -> Result<bool, Error> {
        let persistent = || self.options(CreateMode::Persistent);
        let send = async || {
            let path = self.layout.result(key);
            // A multi can't test that the parent is missing, so create and delete the parent
            // instead. The creation fails if the parent exists.
            let mut operations = vec![
                Create(self.layout.parent(key), Vec::new(), persistent()),
                Delete(self.layout.parent(key), None),
            ];
            operations.extend(match (replacement.new_result(), version) {
                (Some(save), None) => Some(Create(path, encode(&save), persistent())),
                (Some(save), Some(_)) => Some(SetData(path, encode(&save), version)),
                // Delete the znode only if the caller expects an old result. Otherwise, any stored
                // result has expired, and the sweep will delete it.
                (None, _) => replacement.old.map(|_| Delete(path, version)),
            });

            if replacement.new.len() <= SHORT_RESULT {
                self.batches.write_in_batch(operations).await
            } else {
                self.batches.write_alone(&operations).await
            }
        };

        let mut written = send().await;
        // A result's folder is created on first use, so create it and retry if it is missing.
        if version.is_none()
            && matches!(
                written,
                Err(OperationFailed {
                    source: Error::NoNode,
                    ..
                })
            )
        {
            self.client
                .mkdir(&self.layout.folder_of(key), &persistent())
                .await?;
            written = send().await;
        }

        match written {
            Ok(_) => Ok(true),
            Err(OperationFailed {
                source: Error::NodeExists | Error::NoNode | Error::BadVersion,
                ..
            }) => Ok(false),
            // The root's ACL doesn't grant `DELETE`, so fall back to replacing results under a
            // lock. Locks work without this permission, because the server itself deletes empty
            // parent znodes.
            Err(OperationFailed {
                index: 1,
                source: Error::NoAuth,
            }) => {
                self.lacks_delete_on_root.store(true, Ordering::Relaxed);
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Checks the folders identified by `numbers`, and sweeps the first one that is due for a
    /// sweep.
    ///
    /// Returns `true` if there is probably more to sweep: either this sweep deleted a result, or a
    /// folder's last sweep is unfinished and its process might have died.
    pub(super) async fn sweep(&self, numbers: &[u8]) -> Result<bool, Error> {
        let folders: Vec<_> = numbers.iter().map(|&it| self.layout.folder(it)).collect();
        let stats = join_all(folders.iter().map(|it| self.client.check_stat(it))).await;

        let mut has_claim = false;
        for (folder, stat) in folders.iter().zip(stats) {
            let Some(stat) = stat? else { continue };
            if self.is_due(&stat) {
                return self.sweep_folder(folder, stat.version).await;
            }
            has_claim |= stat.num_children > 0 && stat.data_length > 0;
        }
        Ok(has_claim)
    }

    fn is_due(&self, folder: &Stat) -> bool {
        let pause = if folder.data_length == 0 {
            SWEEP
        } else {
            CLAIM
        };
        folder.num_children > 0 && (folder.version == 0 || self.age(folder) >= pause)
    }

    /// Deletes a folder's expired results, provided that the folder is still at `version`. Returns
    /// whether any results were deleted.
    async fn sweep_folder(&self, folder: &str, version: i32) -> Result<bool, Error> {
        let has_deleted = &AtomicBool::new(false);
        let client = &self.client;
        let swept = async {
            // Claim the folder with a compare-and-swap, which also records the time of the sweep.
            let claim = client.set_data(folder, UNFINISHED, Some(version)).await?;
            self.wrote(&claim);

            let mut names = client.list_children(folder).await?;
            // Shuffle the names, so that short-lived processes don't all read the same unexpired
            // results.
            fastrand::shuffle(&mut names);

            let download = &Mutex::new(());
            let sweep = |name: String| async move {
                // A result that is gone or unreadable must not end the sweep of its folder.
                match self
                    .sweep_result(folder, &name, claim.version, download)
                    .await
                {
                    Err(Error::NoNode | Error::NoAuth) => Ok::<_, Error>(()),
                    swept => {
                        has_deleted.fetch_or(swept?, Ordering::Relaxed);
                        Ok(())
                    }
                }
            };
            let names = stream::iter(names).map(Ok);
            names
                .try_for_each_concurrent(SWEEP_CONCURRENCY, sweep)
                .await?;

            client.set_data(folder, &[], Some(claim.version)).await
        };

        match swept.await {
            // `BadVersion` means that another process has claimed the folder.
            Ok(_) | Err(Error::BadVersion) => Ok(has_deleted.load(Ordering::Relaxed)),
            Err(error) => Err(error),
        }
    }

    /// Deletes a result if it has expired, and returns whether it did. Fails with `BadVersion` if
    /// the folder no longer has the version `claim`.
    async fn sweep_result(
        &self,
        folder: &str,
        name: &str,
        claim: i32,
        download: &Mutex<()>,
    ) -> Result<bool, Error> {
        let path = format!("{folder}/{name}");
        let stat = self.client.check_stat(&path).await?.ok_or(Error::NoNode)?;

        // Read long results one at a time, because they delay renewals on the same connection.
        let _turn = if stat.data_length.unsigned_abs() as usize > SHORT_RESULT {
            Some(download.lock().await)
        } else {
            None
        };

        let (data, stat) = self.client.get_data(&path).await?;
        if self.decode(&data, &stat).is_some() {
            return Ok(false);
        }

        // Delete the result only if no other sweep has claimed the folder since we did. Checking
        // the result's version isn't enough: if this process stalls, another sweep could delete the
        // result, and a new result could be created with the same version.
        let mut writer = self.client.new_multi_writer();
        writer.add_check_version(folder, claim)?;
        writer.add_delete(&path, Some(stat.version))?;
        // If only the deletion fails, no other result is affected, so the sweep continues. A failed
        // request or a lost claim is returned as an error.
        match writer.commit().await {
            Err(
                MultiWriteError::RequestFailed { source } | OperationFailed { index: 0, source },
            ) => Err(source),
            deleted => Ok(deleted.is_ok()),
        }
    }
}

/// Splits a result's data into the time to keep it, and the result.
fn split(text: &str) -> Option<(Duration, &str)> {
    let (keep, result) = text.split_once('\n')?;
    Some((Duration::from_millis(keep.parse().ok()?), result))
}
