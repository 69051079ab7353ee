//! What only the file store on Windows has.

use std::fs::{self, File};
use std::os::windows::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::*;

const FILE_SHARE_READ: u32 = 1;

/// Returns all files in the subfolders of a store.
fn files(folder: &TempDir) -> Vec<PathBuf> {
    let list = |folder: &Path| {
        fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().path())
    };
    list(&folder.path().join("my locks"))
        .flat_map(|subfolder| list(&subfolder))
        .collect()
}

/// The test stands in for a virus scanner.
#[tokio::test]
async fn a_file_that_another_program_has_open_costs_a_retry() {
    for share_mode in [0, FILE_SHARE_READ] {
        let (folder, url) = folder();
        let locks = connect(&url).await;
        pay(&locks, "order", 1).await.unwrap();
        let [record] = &files(&folder)[..] else {
            panic!("a lock file or a temporary one is left");
        };
        let scanner = File::options()
            .read(true)
            .share_mode(share_mode)
            .open(record)
            .unwrap();
        let close = async {
            // The call meets the open file meanwhile.
            tokio::time::sleep(Duration::from_millis(300)).await;
            drop(scanner);
        };
        let (guard, ()) = tokio::join!(locks.lock("order").acquire(), close);
        guard.unwrap().release().await.unwrap();
        assert_eq!(pay(&locks, "order", 2).await.unwrap(), 1);
    }
}

#[tokio::test]
async fn each_spelling_of_a_folder_has_the_same_locks() {
    let (folder, url) = folder();
    pay(&connect(&url).await, "order", 1).await.unwrap();
    let path = folder.path().join("my locks");
    for spelling in [
        path.canonicalize().unwrap().display().to_string(),
        format!("{}\\", path.display()).to_uppercase(),
        format!("/{}", path.display())
            .replace('\\', "/")
            .replace(' ', "%20"),
    ] {
        let locks = connect(&format!("file://{spelling}")).await;
        assert_eq!(pay(&locks, "order", 2).await.unwrap(), 1, "{spelling}");
    }
    let error = LockManager::connect(r"file://\\server\share\locks")
        .await
        .unwrap_err();
    assert!(error.to_string().contains("network drive"), "{error}");
}

#[tokio::test]
async fn a_read_only_record_and_a_missing_drive_are_named() {
    let (folder, url) = folder();
    let locks = connect(&url).await;
    pay(&locks, "order", 1).await.unwrap();
    let record = &files(&folder)[0];
    let mut permissions = record.metadata().unwrap().permissions();
    permissions.set_readonly(true);
    fs::set_permissions(record, permissions).unwrap();
    let error = locks.forget("order").await.unwrap_err();
    assert!(error.to_string().contains("is read-only"), "{error}");

    let is_free = |drive: &char| !Path::new(&format!(r"{drive}:\")).exists();
    let path = format!(r"{}:\locks", ('Q'..='Y').find(is_free).unwrap());
    let connected = LockManager::connect(format!("file://{path}")).await;
    let error = connected.unwrap_err().to_string();
    assert!(
        error.contains(&format!("`{path}` can't be used")),
        "{error}"
    );
}

#[tokio::test]
async fn a_damaged_record_and_a_deleted_folder_are_named() {
    let (folder, url) = folder();
    let locks = connect(&url).await;
    pay(&locks, "order", 1).await.unwrap();
    fs::write(&files(&folder)[0], "").unwrap();
    let error = pay(&locks, "order", 2).await.unwrap_err();
    assert!(error.to_string().contains("is damaged"), "{error}");
    fs::remove_dir_all(folder.path().join("my locks")).unwrap();
    let error = locks.lock("other").acquire().await.unwrap_err();
    assert!(error.to_string().contains("was deleted"), "{error}");
}
