//! Runs a real build of a release, which `WRITER` names, next to today's code.

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use harness::eventually::soon;
use harness::program::Program;
use harness::tied::tied;

use super::dump::Dump;
use super::places::Place;
use super::{RELEASE, builder, frozen, shop};

on_every_store!(
    #[ignore = "needs a build of a release"]
    freeze,
    #[ignore = "needs a build of a release"]
    both_versions_share_the_store
);

/// Saves the release's dump in the folder that `DUMPS` names, and checks that the dump opens.
async fn freeze<P: Place>() {
    let place = P::start().await;
    let (writer, parts) = write(&place).await;
    writer.kill();

    let folder = variable("DUMPS");
    fs::create_dir_all(&folder).unwrap();
    let dump = Dump::new(parts, place.dump(&folder).await);
    let file = folder.join(P::DUMP);
    fs::write(&file, dump.to_string()).unwrap();

    frozen::opens::<P>(&file).await;
}

async fn both_versions_share_the_store<P: Place>() {
    Box::pin(todays_code_joins_the_release::<P>()).await;
    Box::pin(the_release_joins_todays_code::<P>()).await;
}

async fn todays_code_joins_the_release<P: Place>() {
    let place = P::start().await;
    let (writer, parts) = write(&place).await;
    let locks = builder(place.url()).build().await.unwrap();

    let parts: Vec<_> = parts.split(' ').filter(|part| *part != "crashes").collect();
    shop::check(&locks, &parts, RELEASE).await;
    writer.kill();
    shop::check(&locks, &["crashes"], RELEASE).await;
}

async fn the_release_joins_todays_code<P: Place>() {
    let place = P::start().await;
    let url = place.url();
    let locks = builder(&url).owner("shop-1").build().await.unwrap();
    locks.migrate().await.unwrap();

    let (parts, _guards) = shop::write(&locks, &url).await;
    let mut arguments = vec![&*url, "check"];
    arguments.extend(parts.iter().map(String::as_str));
    assert!(spawn(&arguments).await.ended().await.success());

    // If the release sees two holders, it exits, and the lock never changes hands again.
    let file = tempfile::NamedTempFile::new().unwrap();
    let _rival = spawn(&[&url, "contend", file.path().to_str().unwrap()]).await;
    for _ in 0..30 {
        let handover = async { while !shop::locks::take_a_turn(&locks, file.path()).await {} };
        soon("a turn of the release", handover).await;
    }
}

/// Has the release write its data. Returns its process, which still holds its locks, and the names
/// of the parts.
async fn write(place: &impl Place) -> (Program, String) {
    let writer = spawn(&[&place.url(), "write"]).await;
    let parts = writer.first_line().await.expect("the writer has failed");
    (writer, parts)
}

async fn spawn(arguments: &[&str]) -> Program {
    let mut command = tied(variable("WRITER"));
    command.args(arguments).stdout(Stdio::piped());
    Program::spawn(command).await
}

fn variable(name: &str) -> PathBuf {
    let value = std::env::var_os(name);
    let value = value.unwrap_or_else(|| panic!("{name} isn't set; run `cargo xtask full release`"));
    value.into()
}
