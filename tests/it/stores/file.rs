//! Tests how the file store creates, reads and deletes its files. Killing a process in the middle
//! of a write is covered in `tests/portable`.

pub(crate) mod limits;

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use distlock::{LockError, LockManager, LockMode};
use futures_util::future::join_all;
use harness::eventually::eventually;
use harness::folder::Folder;
use harness::process::Child;
use rustix::fs::{FlockOperation, flock};

use crate::calls::{FOREVER, hold, lock_and_release};
use crate::fixture::{LONG, TIMEOUT, connect, for_a_timeout};

pub(crate) async fn pay(locks: &LockManager, key: &str, value: u64) -> Result<u64, LockError> {
    locks
        .lock(key)
        .idempotent(FOREVER)
        .name("pay")
        .run(async { Ok(value) })
        .await
}

#[tokio::test]
async fn a_damaged_record_affects_only_its_own_key() {
    let folder = Folder::new();
    let locks = connect(&folder.url()).await;
    pay(&locks, "order:1", 1).await.unwrap();
    let [path] = &folder.files("")[..] else {
        panic!("not one file")
    };
    let whole = fs::read_to_string(path).unwrap();
    for damaged in [
        "",
        &whole[..whole.len() - 1],
        &whole.replace("result", "resulT"),
        &whole.replace("file 1", "file 2"),
    ] {
        fs::write(path, damaged).unwrap();
        let error = pay(&locks, "order:1", 2).await.unwrap_err();
        assert!(
            !error.is_transient()
                && error
                    .to_string()
                    .contains(&format!("{}` is damaged", path.display())),
            "{error}"
        );
        lock_and_release(&locks, "order:2").await;
        locks.list("order:1").into_vec().await.unwrap();
        assert_eq!(fs::read_to_string(path).unwrap(), damaged);
    }
    fs::write(path, whole).unwrap();
    assert_eq!(pay(&locks, "order:1", 2).await.unwrap(), 1);
}

/// A power failure can leave an unsynced file empty or filled with zeros. Locking the key
/// afterwards must succeed, unless the file contained a result or a fencing token.
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
#[tokio::test]
async fn locking_fails_if_a_power_failure_wiped_a_file_with_a_result_or_fencing_token() {
    for (has_result, has_token) in [(false, false), (true, false), (false, true)] {
        for lost in [&[][..], &[0; 200]] {
            let folder = Folder::new();
            let locks = connect(&folder.url()).await;
            if has_result {
                pay(&locks, "k", 1).await.unwrap();
            }
            hold(locks.lock("k").fencing_token(has_token))
                .await
                .release()
                .await
                .unwrap();
            let _plain = hold(locks.lock("k")).await;
            fs::write(&folder.files("")[0], lost).unwrap();
            let next = connect(&folder.url()).await.lock("k").acquire().await;
            assert_eq!(next.is_ok(), !has_result && !has_token, "{next:?}");
        }
    }
}

#[tokio::test]
async fn doctor_warns_about_a_temporary_folder() {
    let folder = Folder::on_disk();
    let findings = connect(&folder.url()).await.diagnose().await;
    assert!(
        findings
            .iter()
            .any(|finding| finding.found.contains("a temporary directory")),
        "{findings:?}"
    );
}

#[tokio::test]
async fn a_stalled_file_write_does_not_block_other_keys() {
    let folder = Folder::new();
    let locks = connect(&folder.url()).await;
    hold(locks.lock("stuck").fencing_token(true))
        .await
        .release()
        .await
        .unwrap();
    let paused = File::open(&folder.files("")[0]).unwrap();
    flock(&paused, FlockOperation::LockExclusive).unwrap();
    let error = for_a_timeout(&folder.url())
        .lock("stuck")
        .acquire()
        .await
        .unwrap_err();
    assert!(error.is_transient(), "{error}");
    tokio::select! {
        biased;
        _ = locks.lock("stuck").acquire() => panic!("the record was changed under its writer"),
        () = lock_and_release(&locks, "other") => drop(paused),
    }
    lock_and_release(&locks, "stuck").await;
}

#[tokio::test]
async fn files_are_private_unless_the_root_is_group_writable() {
    let mode = |path: &Path| path.metadata().unwrap().mode() & 0o777;
    for (root, expected) in [
        (None, [0o700, 0o600]),
        (Some(0o755), [0o700, 0o600]),
        (Some(0o770), [0o770, 0o660]),
    ] {
        let folder = Folder::new();
        if let Some(root) = root {
            fs::create_dir(folder.root()).unwrap();
            fs::set_permissions(folder.root(), Permissions::from_mode(root)).unwrap();
        }
        pay(&connect(&folder.url()).await, "../../a key/\n%", 1)
            .await
            .unwrap();
        let [file] = &folder.files("")[..] else {
            panic!("not one file")
        };
        assert_eq!([mode(file.parent().unwrap()), mode(file)], expected);
        assert_eq!(mode(&folder.root()), root.unwrap_or(0o700));
    }
}

#[tokio::test]
async fn an_unusable_folder_is_reported_with_the_reason() {
    let folder = Folder::new();
    let refusal = async |below: &str| {
        LockManager::connect(folder.url() + below)
            .await
            .unwrap_err()
            .to_string()
    };
    fs::write(folder.root(), "").unwrap();
    assert!(
        refusal("")
            .await
            .contains("locks` can't be used: the path must be a directory")
    );
    assert!(
        refusal("/below")
            .await
            .contains("locks/below` can't be used")
    );
    fs::remove_file(folder.root()).unwrap();
    fs::create_dir(folder.root()).unwrap();
    fs::set_permissions(folder.root(), Permissions::from_mode(0o777)).unwrap();
    assert!(refusal("").await.contains("not world-writable"));
    crate::manager::config::prefixes_are_apart(&(folder.url() + "/below")).await;
}

#[tokio::test]
async fn symlinks_are_not_followed_and_a_deleted_folder_is_detected() {
    let (folder, elsewhere) = (Folder::new(), tempfile::tempdir().unwrap());
    let locks = connect(&format!("{}?prefix=Shop", folder.url())).await;
    std::os::unix::fs::symlink(elsewhere.path(), folder.root().join("prefix=%53hop")).unwrap();
    assert!(!pay(&locks, "order:1", 1).await.unwrap_err().is_transient());
    assert_eq!(fs::read_dir(elsewhere.path()).unwrap().count(), 0);
    fs::remove_dir_all(folder.root()).unwrap();
    let error = pay(&locks, "order:1", 1).await.unwrap_err();
    assert!(error.to_string().contains("was deleted"), "{error}");
}

#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
#[tokio::test]
async fn only_expired_files_are_swept() {
    let folder = Folder::new();
    let locks = connect(&folder.url()).await;
    pay(&locks, "kept", 1).await.unwrap();
    let kept = folder.files("").remove(0);
    for key in 0..400 {
        locks
            .lock(key.to_string())
            .idempotent(TIMEOUT)
            .name("work")
            .run(async { Ok::<_, LockError>(()) })
            .await
            .unwrap();
    }
    let (foreign, abandoned) = (
        kept.with_file_name("notes.new"),
        kept.with_file_name(format!("{}.new", uuid::Uuid::nil())),
    );
    for path in [&foreign, &abandoned] {
        File::create(path)
            .unwrap()
            .set_modified(UNIX_EPOCH)
            .unwrap();
    }
    // Simulate an unsynced file that a power failure has left empty. The store marks unsynced files
    // with the sticky bit.
    let truncated = kept.with_file_name("0".repeat(64));
    let sticky = Permissions::from_mode(0o1600);
    File::create(&truncated)
        .unwrap()
        .set_permissions(sticky)
        .unwrap();
    // Start many lock managers, because each one starts its sweep in a random subfolder.
    let url = folder.url();
    eventually("the sweep", async || {
        let _sweeping = join_all((0..40).map(|_| connect(&url))).await;
        tokio::time::sleep(Duration::from_millis(20)).await; // The sweep runs in the background.
        folder.files("").len() < 200 && !abandoned.exists() && !truncated.exists()
    })
    .await;
    assert!(kept.exists() && foreign.exists());
}

#[tokio::test]
async fn format_1_files_can_be_read() {
    let folder = Folder::new();
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/file-1"))
        .unwrap()
        .flatten()
    {
        let name = entry.file_name().into_string().unwrap();
        fs::create_dir_all(folder.root().join(&name[..2])).unwrap();
        fs::copy(entry.path(), folder.root().join(&name[..2]).join(name)).unwrap();
    }
    has_the_records_of_format_1(&connect(&folder.url()).await).await;
}

pub(crate) async fn has_the_records_of_format_1(locks: &LockManager) {
    assert_eq!(pay(locks, "order:42 ä", 2).await.unwrap(), 1);
    let status = locks.status("api").await.unwrap();
    let holders: Vec<_> = status
        .holders
        .iter()
        .map(|holder| (&*holder.owner, holder.mode, holder.is_revoked))
        .collect();
    assert_eq!(
        holders,
        [
            ("web 1/7", LockMode::Permits(5), true),
            ("web-2/8", LockMode::Permits(5), false)
        ]
    );
    assert_eq!(
        status
            .waiters
            .iter()
            .map(|waiter| waiter.mode)
            .collect::<Vec<_>>(),
        [LockMode::Read]
    );
    let guard = hold(locks.lock("ledger").fencing_token(true).wait(LONG)).await;
    assert_eq!(
        guard.lease().fencing_token().unwrap().get(),
        7_000_000_000_000_016
    );
}
