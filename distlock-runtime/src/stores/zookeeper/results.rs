//! Saved results. Each is a persistent znode with its milliseconds to keep in the first line, since
//! servers have ttl nodes turned off.

use std::time::Duration;

use zookeeper_client::{Error, MultiWriteError, Stat};

use super::session::Session;
use crate::store::{Save, SavedResult};

/// Each folder is swept once in this time, by whichever process comes first.
const SWEEP: Duration = Duration::from_secs(3_600);

pub(super) fn encode(save: &Save<'_>) -> Vec<u8> {
    format!("{}\n{}", save.keep.as_millis(), save.result).into_bytes()
}

impl Session {
    /// Returns a result and its end, or `None` if its time is over. What can't be read stays a
    /// result, so that no function runs again for it.
    fn decode(&self, data: &[u8], stat: &Stat) -> Option<(String, SavedResult)> {
        let text = String::from_utf8_lossy(data);
        let Some((keep, result)) = split(&text) else {
            return Some((text.into_owned(), SavedResult::lasting(None)));
        };
        let left = keep.checked_sub(self.age(stat))?;
        Some((result.to_owned(), SavedResult::lasting(Some(left))))
    }

    /// The bytes of a result, if the server has one, expired or not.
    pub(super) async fn result_length(&self, key: &str) -> Result<Option<usize>, Error> {
        Ok(self
            .batches
            .look_up(&self.layout.result(key))
            .await?
            .map(|stat| stat.data_length.unsigned_abs() as usize))
    }

    /// Returns the result unless its time is over, and when that will be.
    pub(super) async fn result(&self, key: &str) -> Result<Option<(String, SavedResult)>, Error> {
        match self.client.get_data(&self.layout.result(key)).await {
            Ok((data, stat)) => Ok(self.decode(&data, &stat)),
            Err(Error::NoNode) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// An expired result is left to the sweep, which relies on that.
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

    /// Deletes the expired results of a folder, unless somebody has done so lately.
    pub(super) async fn sweep(&self, number: u8) -> Result<(), Error> {
        let client = &self.client;
        let folder = &self.layout.folder(number);
        let is_due =
            |stat: &Stat| stat.num_children > 0 && (stat.version == 0 || self.age(stat) >= SWEEP);
        let Some(stat) = client.check_stat(folder).await?.filter(is_due) else {
            return Ok(());
        };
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
            // After a later sweep, a new result could have the same version.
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

fn split(text: &str) -> Option<(Duration, &str)> {
    let (keep, result) = text.split_once('\n')?;
    Some((Duration::from_millis(keep.parse().ok()?), result))
}
