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
//!
//! # Invariants
//!
//! A recreated znode starts again at version 0, so a version identifies a result only until its
//! znode is deleted. These rules keep a delayed request from matching a newer result:
//!
//! - Only a sweep deletes a result's znode. Other requests overwrite it with an expired value.
//! - A sweep deletes only while the folder has the version of its claim, and only results that had
//!   expired before that claim (see [`is_sweepable`]).
//! - A write that compares a result's version therefore also compares the folder's version, and is
//!   never sent for a result that the folder's current sweep may delete.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::Mutex;
use zookeeper_client::MultiWriteError::OperationFailed;
use zookeeper_client::{CreateMode, Error, MultiWriteError, Stat};

use super::batches::Operation::{self, Check, Create, Delete, SetData};
use super::session::Session;
use crate::base::erased::join_all;
use crate::builtin::coordination::Replaced;
use crate::store::{Lock, Replacement, SHORT_RESULT, SavedResult};

/// The minimum time between a completed sweep of a folder and its next sweep by any process.
const SWEEP: Duration = Duration::from_secs(3_600);

/// How long an unfinished sweep prevents other processes from sweeping the same folder.
const CLAIM: Duration = Duration::from_secs(10);

/// The data of a folder whose last sweep hasn't finished.
const UNFINISHED: &[u8] = b"sweeping";

/// The number of results that a sweep works on at a time.
const SWEEP_CONCURRENCY: usize = 16;

/// A result's znode, as read before a compare-and-swap.
struct Stored {
    /// `None` if the result has expired.
    result: Option<String>,
    stat: Stat,
    folder_version: i32,
    is_sweepable: bool,
}

/// Returns the data of a result's znode. If `keep` is zero, the result has already expired.
pub(super) fn encode(result: &str, keep: Duration) -> Vec<u8> {
    format!("{}\n{result}", keep.as_millis()).into_bytes()
}

impl Session {
    /// Returns a result and its remaining time, or `None` if it has expired. Malformed data is
    /// treated as a result that never expires, so that it can't cause a function to run again.
    pub(super) fn decode(&self, data: &[u8], stat: &Stat) -> Option<(String, SavedResult)> {
        let text = String::from_utf8_lossy(data);
        let Some((keep, result)) = split(&text) else {
            return Some((text.into_owned(), SavedResult::lasting(None)));
        };

        // Our estimate of the leader's clock lags, so the age of a new znode can stay zero briefly.
        if keep.is_zero() {
            return None;
        }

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

    /// Reads a key's result together with its folder. Returns `None` if the result has no znode.
    async fn stored(&self, key: &str) -> Result<Option<Stored>, Error> {
        // Read the folder first, so that any sweep that begins after the result was read changes
        // the version that we have seen.
        let paths = [self.layout.folder_of(key), self.layout.result(key)];

        // A follower may lag behind the leader, so a `sync` is pipelined before the read.
        let synced = self.client.sync("/");
        let found = self.get_all(&paths).await?;
        synced.await?;

        let [Some((_, folder)), Some((data, stat))] = found.as_slice() else {
            return Ok(None);
        };
        Ok(Some(Stored {
            result: self.decode(data, stat).map(|(result, _)| result),
            stat: *stat,
            folder_version: folder.version,
            is_sweepable: is_sweepable(data, stat, folder),
        }))
    }

    /// Returns the operations that write `data` to a result's znode if it is still `stored`.
    fn overwrite(&self, key: &str, stored: &Stored, data: Vec<u8>) -> [Operation; 2] {
        [
            Check(self.layout.folder_of(key), stored.folder_version),
            SetData(self.layout.result(key), data, Some(stored.stat.version)),
        ]
    }

    /// Erases the result that `lock` refers to. Returns whether there was one.
    pub(super) async fn forget(&self, lock: &Lock<'_>) -> Result<bool, Error> {
        let mut first_zxid = None;
        while let Some(stored) = self.stored(lock.key).await?
            && !stored.is_sweepable
            && stored.result.as_ref().is_some_and(|it| lock.may_forget(it))
            && *first_zxid.get_or_insert(stored.stat.mzxid) == stored.stat.mzxid
        {
            let erase = self.overwrite(lock.key, &stored, encode("", Duration::ZERO));
            match self.batches.write_alone(&erase).await {
                Ok(_) => return Ok(true),
                // A sweep may have changed only the folder, so try again for the same result.
                Err(OperationFailed {
                    source: Error::NoNode | Error::BadVersion,
                    ..
                }) => {}
                Err(error) => return Err(error.into()),
            }
        }

        Ok(false)
    }

    /// Replaces a key's result, provided that the result matches `replacement.old` and the key has
    /// no parent znode. Saving a key's first result takes one request. Any other write must first
    /// read the result and its version.
    pub(super) async fn replace_result(
        &self,
        key: &str,
        replacement: Replacement<'_>,
    ) -> Result<Replaced, Error> {
        if self.lacks_delete_on_root.load(Ordering::Relaxed) {
            return Ok(Replaced::Contended);
        }

        if replacement.old.is_none() && self.write_result(key, replacement, None).await? {
            return Ok(Replaced::Done);
        }

        let stored = self.stored(key).await?;
        let found = stored.as_ref().and_then(|stored| stored.result.as_deref());
        if found != replacement.old {
            return Ok(Replaced::Found(found.map(str::to_owned)));
        }

        let may_be_swept = stored.as_ref().is_some_and(|stored| stored.is_sweepable);
        if !may_be_swept && self.write_result(key, replacement, stored.as_ref()).await? {
            Ok(Replaced::Done)
        } else {
            Ok(Replaced::Contended)
        }
    }

    /// Writes a result, provided that its znode is still `stored`, or doesn't exist if `stored` is
    /// `None`. Returns `false` if that condition fails, or if the key may have a parent znode.
    async fn write_result(
        &self,
        key: &str,
        replacement: Replacement<'_>,
        stored: Option<&Stored>,
    ) -> Result<bool, Error> {
        let persistent = || self.options(CreateMode::Persistent);
        let send = async || {
            // A multi can't test that the parent is missing, so create and delete the parent
            // instead. The creation fails if the parent exists.
            let mut operations = vec![
                Create(self.layout.parent(key), Vec::new(), persistent()),
                Delete(self.layout.parent(key), None),
            ];
            let data = encode(replacement.new, replacement.keep);
            match stored {
                Some(stored) => operations.extend(self.overwrite(key, stored, data)),
                None => operations.push(Create(self.layout.result(key), data, persistent())),
            }

            if replacement.new.len() <= SHORT_RESULT {
                self.batches.write_in_batch(operations).await
            } else {
                self.batches.write_alone(&operations).await
            }
        };

        let mut written = send().await;
        // A result's folder is created on first use, so create it and retry if it is missing.
        if stored.is_none()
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
                match self.sweep_result(folder, &name, &claim, download).await {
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

    /// Deletes a result if it had expired before `claim`, and returns whether it did. Fails with
    /// `BadVersion` if the folder has changed since then.
    async fn sweep_result(
        &self,
        folder: &str,
        name: &str,
        claim: &Stat,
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
        if !is_sweepable(&data, &stat, claim) {
            return Ok(false);
        }

        // Delete the result only if no other sweep has claimed the folder since we did. Checking
        // the result's version isn't enough: if this process stalls, another sweep could delete the
        // result, and a new result could be created with the same version.
        let mut writer = self.client.new_multi_writer();
        writer.add_check_version(folder, claim.version)?;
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

/// Returns whether a result had expired when its folder was last written. Only such a result can be
/// deleted without a change to the folder's version.
fn is_sweepable(data: &[u8], result: &Stat, folder: &Stat) -> bool {
    let age = Duration::from_millis((folder.mtime - result.mtime).try_into().unwrap_or_default());
    split(&String::from_utf8_lossy(data)).is_some_and(|(keep, _)| keep < age)
}

/// Splits a result's data into the time to keep it, and the result.
fn split(text: &str) -> Option<(Duration, &str)> {
    let (keep, result) = text.split_once('\n')?;
    Some((Duration::from_millis(keep.parse().ok()?), result))
}
