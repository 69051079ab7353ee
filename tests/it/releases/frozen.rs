//! Loads each release's dump into a real server, and checks that today's code understands it.

use std::fs;
use std::path::Path;

use futures_util::FutureExt;
use futures_util::future::join_all;

use super::dump::Dump;
use super::places::Place;
use super::{FIXTURES, RELEASE, builder, shop};

on_every_store!(data_of_every_release_opens);

async fn data_of_every_release_opens<P: Place>() {
    let releases = fs::read_dir(FIXTURES).unwrap();
    let mut dumps: Vec<_> = releases
        .map(|release| release.unwrap().path().join(P::DUMP))
        .collect();
    // The first releases don't support every store.
    dumps.retain(|dump| dump.exists());
    assert!(!dumps.is_empty(), "no release has a {}", P::DUMP);

    let checks = dumps.iter().map(|dump| async move {
        let check = std::panic::AssertUnwindSafe(opens::<P>(dump));
        check.catch_unwind().await.is_err().then_some(dump)
    });
    let failed: Vec<_> = join_all(checks).await.into_iter().flatten().collect();
    assert!(failed.is_empty(), "these dumps don't open: {failed:#?}");
}

/// Checks a dump as it is, and then checks another copy after `migrate`, if the store has a schema.
pub(super) async fn opens<P: Place>(file: &Path) {
    let dump = &Dump::parse(&fs::read_to_string(file).unwrap());
    let check = async |migrates: bool| {
        let place = P::start().await;
        place.load(dump).await;

        let locks = builder(place.url()).build().await.unwrap();
        if migrates {
            locks.migrate().await.unwrap();
        }
        let parts: Vec<_> = dump.parts.split(' ').collect();
        shop::check(&locks, &parts, RELEASE).await;
    };

    let migrated = async {
        if P::HAS_MIGRATIONS {
            check(true).await;
        }
    };
    tokio::join!(check(false), migrated);
}
