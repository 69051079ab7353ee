//! Tests setups on the file store: unusual folder names, permissions and full file systems.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::Path;

use futures_util::future::join_all;
use harness::daemon::words;
use harness::folder::Folder;
use harness::machine::{has_namespaces, skip};
use harness::tmpfs::Tmpfs;

use crate::table::Table;

/// The folder names to test, each paired with its percent-encoded form.
const NAMES: &[[&str; 2]] = &[
    ["my shop", "my%20shop"],
    ["bob's locks", "bob%27s%20locks"],
    ["the Smiths'", "the%20Smiths%27"],
    ["MSSQL$PROD", "MSSQL%24PROD"],
    ["Kunde „Müller“", "Kunde%20%E2%80%9EM%C3%BCller%E2%80%9C"],
    ["АО «Мир»", "%D0%90%D0%9E%20%C2%AB%D0%9C%D0%B8%D1%80%C2%BB"],
    ["本\u{3000}店", "%E6%9C%AC%E3%80%80%E5%BA%97"],
    ["قفل\u{200c}ها", "%D9%82%D9%81%D9%84%E2%80%8C%D9%87%D8%A7"],
    ["R&D (2026), v1.2+", "R%26D%20%282026%29%2C%20v1.2%2B"],
    ["anna@example.com", "anna%40example.com"],
    [".locks~", "%2Elocks%7E"],
];

const OWNER: u32 = 7_001;
const GROUP: u32 = 7_000;

/// A command prefix that runs the CLI as a member of the folder's group. The process keeps the root
/// user ID so that it can access the binary, but drops all capabilities so that normal file
/// permissions apply.
const MEMBER: &str = "setpriv --groups=7000 --bounding-set=-all --inh-caps=-all";

#[tokio::test]
async fn file_store_paths_work() {
    let table = Table::new("file");
    tokio::join!(
        new_folder(&table),
        other_paths(&table),
        join_all(NAMES.iter().map(|it| name(&table, it))),
    );
    table.finish();
}

#[tokio::test]
async fn full_and_read_only_file_systems_have_the_expected_outcomes() {
    if !has_namespaces().await {
        return;
    }
    let table = Table::new("tmpfs");
    tokio::join!(
        limited(&table, "no free blocks", Tmpfs::use_up_blocks),
        limited(&table, "no free inodes", Tmpfs::use_up_inodes),
        limited(&table, "mounted read-only", Tmpfs::make_read_only),
    );
    table.finish();
}

#[tokio::test]
async fn folders_shared_with_a_group_have_the_expected_outcomes() {
    if !rustix::process::geteuid().is_root() {
        return skip("it needs the superuser");
    }
    let table = Table::new("shared folder");
    let folder = shared();
    let row = table.row("the group of the guide", folder.url());
    row.under(words(MEMBER)).use_everything().await;

    let (name, folder) = ("a member who may only read", shared());
    let row = table.row(name, folder.url());
    row.use_briefly().await;
    let mut chmod = tokio::process::Command::new("chmod");
    chmod.args(["-R", "g-w"]).arg(folder.root());
    assert!(chmod.status().await.unwrap().success());
    row.under(words(MEMBER)).inspect().await;
    table.finish();
}

async fn new_folder(table: &Table) {
    let folder = Folder::new();
    let row = table.row("a new folder", folder.url());
    row.use_everything().await;
}

async fn other_paths(table: &Table) {
    let folder = Folder::new();
    fs::create_dir_all(folder.root().join("target")).unwrap();
    symlink("target", folder.root().join("link")).unwrap();
    for end in [
        "/slash/",
        "//double",
        "/new/parents/locks",
        "/target/../dots",
        "/link",
        "/100%25",
        "/prefixed?prefix=billing:",
    ] {
        let url = format!("{}{end}", folder.url());
        let row = table.row(&format!("a URL that ends with {end}"), url);
        row.use_briefly().await;
    }
    let row = table.row("the folders of these URLs", folder.url());
    row.observe("the folders", &children(&folder.root()));
}

/// Checks that a folder name refers to the same folder whether or not it is percent-encoded.
async fn name(table: &Table, [name, encoded]: &[&str; 2]) {
    let pay = "run paid --idempotent 1h JOB";
    let folder = Folder::new();
    let url = format!("{}/{name}", folder.url());
    let row = table.row(&format!("a folder named {name}"), url);
    row.run(pay).await;
    row.observe("the folders", &children(&folder.root()));

    let folder = Folder::new();
    let row = table.row(&format!("a folder named {name} with records"), folder.url());
    for spelling in [encoded, name] {
        row.run(&format!("--url \"$URL/{spelling}\" {pay}")).await;
    }
    row.observe("the folders", &children(&folder.root()));
}

fn children(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.collect();
    names.sort();
    names
}

async fn limited(table: &Table, name: &str, limit: fn(&Tmpfs)) {
    let disk = Tmpfs::mount();
    let url = format!("file://{}/locks", disk.path().display());
    let row = table.row(name, url).under(disk.enter());
    row.use_briefly().await;
    limit(&disk);
    row.inspect().await;
    row.run("run new JOB").await;
    row.run("forget paid").await;
}

/// Creates a folder owned by another user, like `install -d -m 2770 -g GROUP`.
fn shared() -> Folder {
    let folder = Folder::new();
    fs::create_dir(folder.root()).unwrap();
    chown(folder.root(), Some(OWNER), Some(GROUP)).unwrap();
    fs::set_permissions(folder.root(), Permissions::from_mode(0o2770)).unwrap();
    folder
}
