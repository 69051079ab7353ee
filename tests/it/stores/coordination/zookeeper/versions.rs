//! Tests that a delayed write can't match a newer result, although a recreated znode starts again
//! at version 0.

use distlock::store::Lock;
use futures_util::TryStreamExt;
use harness::proxy::Way;

use super::*;

const KEY: &str = "order";

/// The folder of `KEY`'s result, which is the first byte of the key's SHA-256.
const FOLDER: &str = "3e";

/// One test's root znode, on a shared server.
struct Root {
    server: Arc<ZooKeeper>,
    proxy: Proxy,
    name: String,
    folder: String,
    result: String,
}

impl Root {
    async fn new() -> Root {
        let (server, _) = shared().await;
        let proxy = Proxy::start_before(server.addresses[0].clone(), free_port()).await;
        let name = uuid::Uuid::new_v4().to_string();
        let folder = format!("/{name}/%results/{FOLDER}");
        let client = server.client().await;
        client.mkdir(&folder, &PERSISTENT).await.unwrap();

        Root {
            result: format!("{folder}/{KEY}"),
            server,
            proxy,
            name,
            folder,
        }
    }

    fn url_at(&self, address: &str) -> String {
        format!("zookeeper://{address}/{}?session_timeout=600", self.name)
    }

    /// Connects one lock manager directly, and one through the proxy. Neither sweeps the folder.
    async fn connect(&self) -> (LockManager, LockManager) {
        self.write_folder(b"").await;
        (
            connect(self.url_at(&self.server.addresses[0])).await,
            connect(self.url_at(&self.proxy.address())).await,
        )
    }

    /// Lets `to_pass` deletions or transactions for `KEY` pass, and holds back the next one.
    fn hold_write(&self, to_pass: u32) {
        let is_write = |mut packets: &[u8]| {
            while let Some((length, rest)) = packets.split_first_chunk()
                && let Some((packet, rest)) =
                    rest.split_at_checked(u32::from_be_bytes(*length) as usize)
            {
                // The opcode follows the request's ID. A deletion is 2, and a transaction is 14.
                if matches!(packet.get(4..8), Some([0, 0, 0, 2 | 14]))
                    && String::from_utf8_lossy(packet).contains(KEY)
                {
                    return true;
                }
                packets = rest;
            }
            false
        };
        self.proxy
            .arm_when(is_write, to_pass, Trip::Hold(Way::Requests));
    }

    async fn create_expired_result(&self) {
        let client = self.server.client().await;
        let created = client.create(&self.result, b"0\n", &PERSISTENT).await;
        created.unwrap();
        // Let the server's clock advance, so that a later sweep considers the result expired.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }

    async fn write_folder(&self, data: &[u8]) {
        let client = self.server.client().await;
        client.set_data(&self.folder, data, None).await.unwrap();
    }

    /// Deletes the result's znode, as a sweep does once it has claimed the folder.
    async fn delete_result(&self) {
        let deleted = self.server.client().await.delete(&self.result, None).await;
        assert!(matches!(deleted, Ok(()) | Err(Error::NoNode)));
    }
}

fn lock(key: &str) -> Lock<'_> {
    let mut lock = Lock::new(key, "token", LONG);
    lock.timeout = LONG;
    lock
}

async fn create(locks: &LockManager, key: &str, result: &str) {
    let store = locks.store();
    let found = store.replace_result(lock(key), None, result, FOREVER).await;
    assert_eq!(found.unwrap(), None);
}

async fn clear(locks: &LockManager, key: &str, old: &str) {
    let store = locks.store();
    let cleared = store.replace_result(lock(key), Some(old), "cleared", Duration::ZERO);
    cleared.await.unwrap();
}

async fn saved(locks: &LockManager) -> Option<String> {
    locks.store().result(lock(KEY)).await.unwrap()
}

#[rstest::rstest]
#[tokio::test]
async fn a_late_deletion_spares_a_newer_result(
    #[values("clear", "forget")] deletion: &str,
    #[values(false, true)] is_swept: bool,
) {
    let root = Root::new().await;
    let (locks, slow) = root.connect().await;
    let delete = async |locks: &LockManager| match deletion {
        "clear" => clear(locks, KEY, "older").await,
        _ => _ = locks.store().forget(lock(KEY)).await.unwrap(),
    };
    create(&locks, KEY, "older").await;

    root.hold_write(0);
    let recreate = async {
        root.proxy.tripped(1).await;
        delete(&locks).await;
        if is_swept {
            root.write_folder(b"sweeping").await;
            root.delete_result().await;
        }
        create(&locks, KEY, "newer").await;
        root.proxy.pass();
    };
    tokio::join!(delete(&slow), recreate);

    assert_eq!(saved(&locks).await.as_deref(), Some("newer"));
}

#[rstest::rstest]
#[tokio::test]
async fn a_late_write_over_an_expired_result_spares_a_newer_one(
    #[values(false, true)] is_already_claimed: bool,
) {
    let root = Root::new().await;
    let (locks, slow) = root.connect().await;
    root.create_expired_result().await;
    if is_already_claimed {
        root.write_folder(b"sweeping").await;
    }

    // The first write tries to create the znode, and fails.
    root.hold_write(1);
    let recreate = async {
        root.proxy.tripped(1).await;
        if !is_already_claimed {
            root.write_folder(b"sweeping").await;
        }
        root.delete_result().await;
        create(&locks, KEY, "newer").await;
        root.proxy.pass();
    };
    let store = slow.store();
    let late = store.replace_result(lock(KEY), None, "older", FOREVER);
    let (found, ()) = tokio::join!(late, recreate);

    assert_eq!(saved(&locks).await.as_deref(), Some("newer"));
    assert_eq!(found.unwrap().as_deref(), Some("newer"));
}

#[tokio::test]
async fn a_late_deletion_by_a_sweep_spares_a_newer_result() {
    let root = Root::new().await;
    root.create_expired_result().await;

    // Each lock manager starts its sweep in a random folder, so keep starting new managers.
    root.hold_write(0);
    let mut managers = Vec::new();
    let start_managers = async {
        loop {
            let url = root.url_at(&root.proxy.address());
            managers.push(builder(url).build_lazy().unwrap());
            managers.last().unwrap().ping().await.unwrap();
        }
    };
    tokio::select! {
        () = root.proxy.tripped(1) => {}
        () = start_managers => {}
    }

    let locks = connect(root.url_at(&root.server.addresses[0])).await;
    pay(&locks, KEY, "first".to_owned()).await.unwrap();
    assert!(locks.forget(KEY).await.unwrap());
    pay(&locks, KEY, "second".to_owned()).await.unwrap();

    root.proxy.pass();
    eventually("the end of the sweep", async || {
        let (claim, _) = root
            .server
            .client()
            .await
            .get_data(&root.folder)
            .await
            .unwrap();
        claim.is_empty()
    })
    .await;
    assert_eq!(
        pay(&locks, KEY, "third".to_owned()).await.unwrap(),
        "second"
    );
}

#[tokio::test]
async fn forget_succeeds_if_a_sweep_begins_before_its_write() {
    let root = Root::new().await;
    let (locks, slow) = root.connect().await;
    create(&locks, KEY, "result").await;

    root.hold_write(0);
    let claim = async {
        root.proxy.tripped(1).await;
        root.write_folder(b"sweeping").await;
        root.proxy.pass();
    };
    let store = slow.store();
    let (forgotten, ()) = tokio::join!(store.forget(lock(KEY)), claim);

    assert!(forgotten.unwrap());
    assert_eq!(saved(&locks).await, None);
}

/// Each at-most-once call leaves the znode of its mark behind until the next sweep. If these were
/// listed, `doubts` would have to read them one by one.
#[tokio::test]
async fn cleared_marks_are_not_listed() {
    let root = Root::new().await;
    let (locks, _) = root.connect().await;
    for key in ["cleared%distlock.mark", "open%distlock.mark"] {
        create(&locks, key, "mark").await;
    }
    clear(&locks, "cleared%distlock.mark", "mark").await;

    let store = locks.store();
    let listed = store
        .list_results("", "%distlock.mark", LONG)
        .try_concat()
        .await
        .unwrap();
    assert_eq!(listed, ["open%distlock.mark"]);
}
