//! Saved results. Each is a persistent znode with its milliseconds to keep in the first line, since servers have ttl nodes turned off.

use std::time::Duration;

use zookeeper_client::{CreateMode, Error, MultiWriteError, Stat};

use super::session::Session;
use crate::store::{Save, SavedResult};

/// Each folder is swept once in this time, by whichever process comes first.
const SWEEP: Duration = Duration::from_secs(3_600);

pub(super) fn encode(save: &Save<'_>) -> Vec<u8> {
    format!("{}\n{}", save.keep.as_millis(), save.result).into_bytes()
}

/// Returns a result and its end, or `None` if its time is over. What can't be read stays a result, so that no function runs again for it.
fn decode(session: &Session, data: &[u8], stat: &Stat) -> Option<(String, SavedResult)> {
    let text = String::from_utf8_lossy(data);
    let Some((keep, result)) = split(&text) else { return Some((text.into_owned(), SavedResult::lasting(None))) };
    let left = keep.checked_sub(session.age(stat))?;
    Some((result.to_owned(), SavedResult::lasting(Some(left))))
}

fn split(text: &str) -> Option<(Duration, &str)> {
    text.split_once('\n').and_then(|(keep, result)| Some((Duration::from_millis(keep.parse().ok()?), result)))
}

pub(super) async fn length(session: &Session, path: &str) -> Result<Option<usize>, Error> {
    Ok(session.batches.look_up(path).await?.map(|stat| stat.data_length.unsigned_abs() as usize))
}

/// Returns the result unless its time is over, and when that will be.
pub(super) async fn read(session: &Session, path: &str) -> Result<Option<(String, SavedResult)>, Error> {
    match session.client.get_data(path).await {
        Ok((data, stat)) => Ok(decode(session, &data, &stat)),
        Err(Error::NoNode) => Ok(None),
        Err(error) => Err(error),
    }
}

pub(super) async fn create_folder(session: &Session, folder: &str) -> Result<(), Error> {
    session.client.mkdir(folder, &session.options(CreateMode::Persistent)).await
}

/// An expired result is left to the sweep, which relies on that.
pub(super) async fn forget(session: &Session, path: &str) -> Result<bool, Error> {
    let (synced, found) = (session.client.sync("/"), session.client.get_data(path));
    synced.await?;
    let deleted = match found.await {
        Ok((data, stat)) if decode(session, &data, &stat).is_none() => return Ok(false),
        Ok(_) => session.client.delete(path, None).await,
        Err(error) => Err(error),
    };
    if deleted == Err(Error::NoNode) { Ok(false) } else { deleted.map(|()| true) }
}

/// Deletes the expired results of a folder, unless somebody has done so lately.
pub(super) async fn sweep(session: &Session, folder: &str) -> Result<(), Error> {
    let client = &session.client;
    let is_due = |stat: &Stat| stat.num_children > 0 && (stat.version == 0 || session.age(stat) >= SWEEP);
    let Some(stat) = client.check_stat(folder).await?.filter(is_due) else { return Ok(()) };
    let claim = match client.set_data(folder, &[], Some(stat.version)).await {
        Err(Error::BadVersion) => return Ok(()),
        claim => claim?,
    };
    session.wrote(&claim);
    for name in client.list_children(folder).await? {
        let path = format!("{folder}/{name}");
        let version = match client.get_data(&path).await {
            Ok((data, stat)) if decode(session, &data, &stat).is_none() => stat.version,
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
