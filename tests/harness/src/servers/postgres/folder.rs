//! Creates, populates and removes a server's folder.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, geteuid};
use tokio::sync::OnceCell;

use crate::processes::tied::{self, finish};

/// The cleanup script. It waits for EOF on stdin, which happens when the [`Folder`] is dropped or
/// the test process exits. It then kills all processes running in the data directory, even paused
/// ones, and removes the server's shared memory segment and files.
///
/// The script reads the segment's ID from the end of the seventh line of `postmaster.pid`.
const CLEAN_UP: &str = r#"
read -r _
for process in /proc/[0-9]*; do
    if [ "$process/cwd" -ef "$0/data" ]; then kill -KILL "${process#/proc/}"; fi
done
ipcrm --shmem-id "$(sed -n '7s/.* //p' "$0/data/postmaster.pid")"
until rm -rf "$0"; do sleep 0.1; done
"#;

/// A folder owned by the server's user. The data directory is its `data` subfolder.
pub(super) struct Folder {
    path: PathBuf,
    cleaner: Child,
}

impl Folder {
    pub(super) async fn create() -> Folder {
        let path = PathBuf::from(create().await).canonicalize().unwrap();
        let mut cleaner = tied::untied_as_postgres("/bin/sh");
        cleaner.args(["-c", CLEAN_UP]).arg(&path);
        // Give the cleanup script its own process group, so that Ctrl-C doesn't kill it.
        cleaner.current_dir("/").process_group(0);
        cleaner
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        Folder {
            path,
            cleaner: tied::spawn(cleaner).await,
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Writes a file that only the server can read.
    pub(super) fn write(&self, name: &str, text: &[u8]) {
        let (path, owner) = (self.path.join(name), self.path.metadata().unwrap());
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
        chown(&path, Some(owner.uid()), Some(owner.gid())).unwrap();
    }

    /// Opens a log file for appending.
    pub(super) fn log(&self, name: &str) -> File {
        File::options()
            .create(true)
            .append(true)
            .open(self.path.join(name))
            .unwrap()
    }

    pub(super) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path.join(name)).unwrap_or_else(|why| why.to_string())
    }

    /// Returns the server's processes: those whose working directory is its data folder.
    pub(super) fn processes(&self) -> Vec<Pid> {
        let data = self.path.join("data");
        let all = std::fs::read_dir("/proc").unwrap().flatten();
        let ours = all.filter(|process| {
            std::fs::read_link(process.path().join("cwd")).is_ok_and(|cwd| cwd == data)
        });
        ours.filter_map(|process| {
            process
                .file_name()
                .to_str()?
                .parse()
                .ok()
                .and_then(Pid::from_raw)
        })
        .collect()
    }

    /// Copies a freshly initialized data directory, which is much faster than running `initdb`.
    pub(super) async fn fill_from_template(&self) {
        static TEMPLATE: OnceCell<PathBuf> = OnceCell::const_new();
        let template = TEMPLATE.get_or_init(template).await;
        let mut copy = tied::tied_as_postgres("cp");
        copy.args(["-r", "--reflink=auto"])
            .arg(template)
            .arg(self.path.join("data"));
        finish(copy).await;
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        // `wait` first closes the cleanup script's stdin, which makes the script start cleaning up.
        let _ = self.cleaner.wait();
    }
}

/// Returns a template folder with a freshly initialized data directory. The first test to run on a
/// machine creates the template.
async fn template() -> PathBuf {
    let initdb = program("initdb");
    let mut version = Command::new(&initdb);
    version.arg("--version");
    let version = finish(version).await;
    let name = format!(
        "distlock-postgres-{}-{}",
        version.split_whitespace().nth(2).unwrap(),
        geteuid().as_raw()
    );
    let template = std::env::temp_dir().join(name);
    if !template.exists() {
        let folder = create().await;
        let mut make = tied::tied_as_postgres(&initdb);
        make.args([
            "--username=postgres",
            "--auth=trust",
            "--encoding=UTF8",
            "--no-locale",
            "--no-sync",
        ]);
        make.args(["--wal-segsize=1", "--pgdata", &folder])
            .current_dir("/");
        finish(make).await;
        if std::fs::rename(&folder, &template).is_err() {
            // Another process has already created the template.
            std::fs::remove_dir_all(folder).unwrap();
        }
    }
    template
}

/// Creates an empty folder owned by the server's user.
async fn create() -> String {
    let mut make = tied::tied_as_postgres("mktemp");
    make.args([
        "--directory",
        "--tmpdir",
        &format!("distlock-it-pg-{}", "X".repeat(6)),
    ]);
    finish(make).await.trim().to_owned()
}

/// Returns the path of a PostgreSQL program. Uses the installation that `DISTLOCK_POSTGRES` points
/// to, and falls back to the installation on the PATH, and then to the newest Debian package. A
/// relative `DISTLOCK_POSTGRES` is resolved from the repository root.
pub(super) fn program(name: &str) -> PathBuf {
    if let Some(postgres) = std::env::var_os("DISTLOCK_POSTGRES") {
        let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
        return root.join(postgres).with_file_name(name);
    }
    if let Some(initdb) = tied::on_path("initdb") {
        return initdb.with_file_name(name);
    }
    let versions = std::fs::read_dir("/usr/lib/postgresql")
        .expect("no postgresql (`cargo xtask needs` installs it)");
    let mut versions: Vec<_> = versions.flatten().map(|version| version.path()).collect();
    versions.retain(|version| version.join("bin/initdb").exists());
    versions.sort_by_key(|version| {
        version
            .file_name()
            .and_then(OsStr::to_str)
            .and_then(|it| it.parse::<u32>().ok())
    });
    versions
        .pop()
        .expect("no initdb under /usr/lib/postgresql")
        .join("bin")
        .join(name)
}
