//! Saves results as persistent znodes, and deletes the expired ones.
//!
//! Servers have TTL nodes turned off by default. So the first line of a result says for how many
//! milliseconds to keep it, counted from the znode's `mtime` by the leader's clock. Readers ignore
//! an expired result, and a periodic [sweep](Session::sweep) deletes it.

use std::time::Duration;

use zookeeper_client::MultiWriteError::OperationFailed;
use zookeeper_client::{CreateMode, Error, MultiWriteError, Stat};

use super::batches::Operation::{Create, Delete, SetData};
use super::session::Session;
use crate::clock::Time;
use crate::store::{Replacement, SHORT_RESULT, Save, SavedResult};
use crate::stores::coordination::Replaced;

/// The interval at which each folder is swept, by whichever process comes first.
const SWEEP: Duration = Duration::from_secs(3_600);

/// Returns the data of a result's znode.
pub(super) fn encode(save: &Save<'_>) -> Vec<u8> {
    format!("{}\n{}", save.keep.as_millis(), save.result).into_bytes()
}

impl Session {
    /// Returns a result and its remaining time, or `None` if it has expired. Malformed data counts
    /// as a result that never expires, so that no function runs again because of it.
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

    /// Deletes a key's result. Returns whether there was one.
    ///
    /// An expired result is left to the sweep, which relies on nobody else deleting it: a recreated
    /// znode could have the version that the sweep has read.
    pub(super) async fn forget(&self, key: &str) -> Result<bool, Error> {
        let path = &self.layout.result(key);
        let synced = self.client.sync("/");
        let found = self.client.get_data(path);
        synced.await?;
        let deleted = match found.await {
            Ok((data, stat)) if self.decode(&data, &stat).is_none() => return Ok(false),
            Ok(_) => self.client.delete(path, None).await,
            Err(error) => Err(error),
        };
        if deleted == Err(Error::NoNode) {
            Ok(false)
        } else {
            deleted.map(|()| true)
        }
    }

    /// Replaces or deletes a key's result, if it is the expected one and the key has no parent
    /// znode. The first result of a key takes one request, and any other a read before it.
    ///
    /// A znode that is created again repeats its versions. So a version counts only until
    /// `deadline`, which leaves no time for its result to be deleted, created and written.
    pub(super) async fn replace_result(
        &self,
        key: &str,
        replacement: Replacement<'_>,
        deadline: Time,
    ) -> Result<Replaced, Error> {
        if replacement.old.is_none() && self.write_result(key, replacement, None).await? {
            return Ok(Replaced::Done);
        }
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

    /// Writes a result whose znode has this `version`, or doesn't exist. Returns `false` if that
    /// isn't so, or if the key has a parent znode.
    async fn write_result(
        &self,
        key: &str,
        replacement: Replacement<'_>,
        version: Option<i32>,
    ) -> Result<bool, Error> {
        let persistent = || self.options(CreateMode::Persistent);
        let send = async || {
            let path = self.layout.result(key);
            // A multi can't test that a znode is missing, but it can create and delete it.
            let mut operations = vec![
                Create(self.layout.parent(key), Vec::new(), persistent()),
                Delete(self.layout.parent(key), None),
            ];
            operations.extend(match (replacement.save(), version) {
                (Some(save), None) => Some(Create(path, encode(&save), persistent())),
                (Some(save), Some(_)) => Some(SetData(path, encode(&save), version)),
                // An expired result is left to the sweep.
                (None, _) => replacement.old.map(|_| Delete(path, version)),
            });
            if replacement.new.len() <= SHORT_RESULT {
                self.batches.write_in_batch(operations).await
            } else {
                self.batches.write_alone(&operations).await
            }
        };
        let mut written = send().await;
        // The folders of results are created on first use.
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
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes the expired results of a folder, unless a process has swept it within [`SWEEP`].
    pub(super) async fn sweep(&self, number: u8) -> Result<(), Error> {
        let client = &self.client;
        let folder = &self.layout.folder(number);
        let is_due =
            |stat: &Stat| stat.num_children > 0 && (stat.version == 0 || self.age(stat) >= SWEEP);
        let Some(stat) = client.check_stat(folder).await?.filter(is_due) else {
            return Ok(());
        };
        // Claim the sweep by a compare-and-swap on the folder, which also records its time.
        let claim = match client.set_data(folder, &[], Some(stat.version)).await {
            Err(Error::BadVersion) => return Ok(()),
            claim => claim?,
        };
        self.wrote(&claim);
        for name in client.list_children(folder).await? {
            let path = format!("{folder}/{name}");
            let version = match client.get_data(&path).await {
                Ok((data, stat)) if self.decode(&data, &stat).is_none() => stat.version,
                Ok(_) | Err(Error::NoNode) => continue,
                Err(error) => return Err(error),
            };
            // Delete only while our claim is the latest. If this process stalls, a later sweep may
            // delete the result, and a new result may then have the same version.
            let mut writer = client.new_multi_writer();
            writer.add_check_version(folder, claim.version)?;
            writer.add_delete(&path, Some(version))?;
            if let Err(MultiWriteError::RequestFailed { source }) = writer.commit().await {
                return Err(source);
            }
        }
        Ok(())
    }
}

/// Splits a result's data into the time to keep it, and the result.
fn split(text: &str) -> Option<(Duration, &str)> {
    let (keep, result) = text.split_once('\n')?;
    Some((Duration::from_millis(keep.parse().ok()?), result))
}
