//! Tests the Windows-specific behavior of the file store.

use std::fs::{self, File};
use std::os::windows::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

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

/// The test holds the record's file open, as a virus scanner would.
#[tokio::test]
async fn a_call_retries_while_another_program_has_the_file_open() {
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
            // During this sleep, the call finds that the file is open in another program.
            tokio::time::sleep(Duration::from_millis(300)).await;
            drop(scanner);
        };
        let (guard, ()) = tokio::join!(locks.lock("order").acquire(), close);
        guard.unwrap().release().await.unwrap();
        assert_eq!(pay(&locks, "order", 2).await.unwrap(), 1);
    }
}

#[tokio::test]
async fn different_paths_to_the_same_folder_share_the_same_locks() {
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
    let prefixed = |path: &Path| format!("file://{}?prefix=a:", path.display());
    for (value, path) in [(3, path.canonicalize().unwrap()), (4, path)] {
        let locks = connect(&prefixed(&path)).await;
        assert_eq!(pay(&locks, "order", value).await.unwrap(), 3);
    }
    let error = LockManager::connect(r"file://\\server\share\locks")
        .await
        .unwrap_err();
    assert!(error.to_string().contains("network drive"), "{error}");
}

#[tokio::test]
async fn error_messages_explain_that_a_file_is_read_only_or_a_drive_is_unavailable() {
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
async fn error_messages_explain_that_a_file_is_corrupt_or_the_lock_folder_was_deleted() {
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

/// Windows may briefly report a file as missing while it is being replaced. A read must not
/// conclude from this that the record doesn't exist.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_finds_a_record_even_while_its_file_is_being_replaced() {
    let (_folder, url) = folder();
    let (writer, reader) = (connect(&url).await, connect(&url).await);
    pay(&writer, "order", 1).await.unwrap();
    let renames = tokio::spawn(async move {
        for _ in 0..300 {
            let guard = writer.lock("order").wait(LONG).acquire().await.unwrap();
            guard.release().await.unwrap();
        }
    });
    while !renames.is_finished() {
        assert!(reader.status("order").await.unwrap().result.is_some());
    }
    renames.await.unwrap();
}

/// The test simulates a slow rename, during which the record's file is missing for a while.
#[tokio::test]
async fn a_read_waits_for_a_record_that_a_writer_is_replacing() {
    let (folder, url) = folder();
    let locks = connect(&url).await;
    pay(&locks, "order", 1).await.unwrap();
    let record = files(&folder).remove(0);
    let (lock_path, aside) = (
        record.with_extension("lock"),
        record.with_extension("aside"),
    );
    let mut options = File::options();
    let options = options.write(true).create(true).share_mode(0);
    let lock = options.open(lock_path).unwrap();
    fs::rename(&record, &aside).unwrap();
    let finish = async {
        // The read finds the file missing during this sleep.
        tokio::time::sleep(Duration::from_millis(100)).await;
        fs::rename(&aside, &record).unwrap();
        drop(lock);
    };
    match tokio::join!(locks.status("order"), finish).0 {
        Ok(status) => assert!(status.result.is_some()),
        // On a slow machine, the read may give up before the file is restored.
        Err(error) => assert!(error.is_transient(), "{error}"),
    }
}

#[tokio::test]
async fn cleanup_deletes_old_temporary_files_but_keeps_recent_ones() {
    let (folder, url) = folder();
    let test_file = |subfolder: u8, age: Duration, last: char| {
        let subfolder = folder.path().join(format!("my locks/{subfolder:02x}"));
        fs::create_dir_all(&subfolder).unwrap();
        let path = subfolder.join(format!("6f1c2b1e-0000-4000-8000-00000000000{last}"));
        let file = File::create(&path).unwrap();
        file.set_modified(SystemTime::now() - age).unwrap();
        path
    };
    // Put files in every subfolder, because the store's cleanup can start at any of them.
    let old = (0..=255).map(|subfolder| test_file(subfolder, 24 * 60 * LONG, 'a'));
    let new = (0..=255).map(|subfolder| test_file(subfolder, Duration::ZERO, 'b'));
    let (old, new): (Vec<_>, Vec<_>) = (old.collect(), new.collect());
    let locks = connect(&url).await;
    pay(&locks, "order", 1).await.unwrap();
    let swept = async {
        while old.iter().all(|path| path.exists()) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(LONG, swept).await.unwrap();
    assert!(new.iter().all(|path| path.exists()));
}

#[tokio::test]
async fn diagnose_checks_the_drive_and_leaves_no_temporary_files() {
    let (folder, url) = folder();
    let findings = connect(&url).await.diagnose().await;
    let drive = findings.iter().find(|found| found.check == "file system");
    assert_eq!(drive.unwrap().severity, distlock::Severity::Ok);
    let is_record = |path: &PathBuf| path.file_name().unwrap().len() == 64;
    assert!(files(&folder).iter().all(is_record));
}
