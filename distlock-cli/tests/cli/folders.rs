//! Tests the file store in a folder that is shared by several Unix users. These tests need root to
//! switch between users.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};

use super::*;

const GROUP: u32 = 7_000;
const ANNA: &str = "--reuid=7001 --regid=7001 --groups=7000";
const BEN: &str = "--reuid=7002 --regid=7002 --groups=7000";
const OUTSIDER: &str = "--reuid=7003 --regid=7003 --clear-groups";
const ROOT_WITHOUT_CAPABILITIES: &str = "--groups=7000 --bounding-set=-all --inh-caps=-all";

/// A temporary folder that simulates a multi-user machine. It is accessible to all users, and
/// contains a copy of the binary and the folders used by the file store.
struct Machine(Folder);

impl Machine {
    fn new(name: &str) -> Option<Machine> {
        if !rustix::process::geteuid().is_root() {
            skip("it needs the superuser");
            return None;
        }
        let folder =
            Folder(std::env::temp_dir().join(format!("distlock-{name}-{}", std::process::id())));
        fs::create_dir(&folder.0).unwrap();
        fs::set_permissions(&folder.0, Permissions::from_mode(0o755)).unwrap();
        // Copy the binary in a subprocess. If this process opened the copy for writing, a child
        // forked by another test could inherit the descriptor, and executing the copy would fail.
        assert!(
            std::process::Command::new("install")
                .arg(BINARY)
                .arg(&folder.0)
                .status()
                .unwrap()
                .success()
        );
        Some(Machine(folder))
    }

    fn store(&self, name: &str, owner: u32, mode: u32) -> PathBuf {
        let path = self.0.0.join(name);
        fs::create_dir_all(&path).unwrap();
        chown(&path, Some(owner), Some(GROUP)).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        path
    }

    async fn run(&self, user: &str, store: &std::path::Path, line: &str) -> Ended {
        let mut command = Command::new("setpriv");
        command
            .args(user.split(' '))
            .arg(self.0.0.join("distlock"))
            .current_dir("/");
        command
            .args([
                "--timeout",
                "60s",
                "--url",
                &format!("file://{}", store.display()),
            ])
            .args(line.split(' '));
        output(command.stdout(Stdio::piped()).stderr(Stdio::piped())).await
    }
}

/// Gives the users `OUTSIDER` and `ANNA` full access to a folder and to everything created in it.
fn set_acl(folder: &std::path::Path) {
    let entries = [
        (1_u16, 7_u16, u32::MAX),
        (2, 7, 7_001),
        (2, 7, 7_003),
        (4, 0, u32::MAX),
        (16, 7, u32::MAX),
        (32, 0, u32::MAX),
    ];
    let entries = entries.map(|(tag, rights, id)| {
        [
            &tag.to_le_bytes()[..],
            &rights.to_le_bytes(),
            &id.to_le_bytes(),
        ]
        .concat()
    });
    let acl = [2_u32.to_le_bytes().to_vec(), entries.concat()].concat();
    for name in ["system.posix_acl_access", "system.posix_acl_default"] {
        rustix::fs::setxattr(folder, name, &acl, rustix::fs::XattrFlags::empty()).unwrap();
    }
}

#[tokio::test]
async fn any_user_with_write_access_can_use_the_folder() {
    let Some(machine) = Machine::new("writers") else {
        return;
    };
    let with_acl = machine.store("acl", 0, 0o700);
    set_acl(&with_acl);
    for (store, users) in [
        (with_acl, [OUTSIDER, ANNA]),
        (machine.store("owned", 7_003, 0o775), [OUTSIDER, OUTSIDER]),
        (
            machine.store("container", 7_001, 0o2770),
            [ROOT_WITHOUT_CAPABILITIES, BEN],
        ),
    ] {
        for user in users.repeat(2) {
            let Ended { code, stderr, .. } = machine.run(user, &store, "run k true").await;
            assert_eq!(code, Some(0), "{user} in {}: {stderr}", store.display());
        }
    }
}

#[tokio::test]
async fn doctor_reports_files_created_before_the_folder_was_shared() {
    let Some(machine) = Machine::new("later") else {
        return;
    };
    let store = machine.store("locks", 7_001, 0o700);
    assert_eq!(machine.run(ANNA, &store, "run k true").await.code, Some(0));
    machine.store("locks", 7_001, 0o2770);
    let Ended { code, stdout, .. } = machine.run(BEN, &store, "doctor").await;
    assert!(
        code == Some(1)
            && stdout.contains("the current user can't use")
            && stdout.contains("chmod -R g+rwX"),
        "{stdout}"
    );
    let repair = format!(
        "chgrp -R {GROUP} {0} && chmod -R g+rwX {0}",
        store.display()
    );
    assert_eq!(
        output(Command::new("sh").args(["-c", &repair])).await.code,
        Some(0)
    );
    for line in ["doctor", "run k true"] {
        assert_eq!(machine.run(BEN, &store, line).await.code, Some(0), "{line}");
    }
}
