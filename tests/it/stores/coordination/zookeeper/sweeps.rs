//! Tests the sweep that deletes expired results and nodes, especially when some deletions fail.

use distlock::store::Lock;
use futures_util::future::join_all;

use super::*;

/// Creates every result folder, with one expired result in each. Calls `prepare` with each folder's
/// path.
async fn litter(client: &Client, prepare: impl AsyncFn(&str)) {
    let folders = (0..=u8::MAX).map(async |number| {
        let folder = format!("/distlock/%results/{number:02x}");
        client.mkdir(&folder, &PERSISTENT).await.unwrap();
        let path = format!("{folder}/expired");
        client.create(&path, b"0\n", &PERSISTENT).await.unwrap();
        prepare(&folder).await;
    });
    join_all(folders).await;
}

/// Waits until a process has finished sweeping a folder and has deleted its expired result.
async fn until_one_is_swept(server: &ZooKeeper) {
    let client = server.client().await;
    let is_swept = async |number: u8| {
        let folder = format!("/distlock/%results/{number:02x}");
        let (names, stat) = client.get_children(&folder).await.unwrap();
        stat.data_length == 0 && !names.contains(&"expired".to_owned())
    };

    eventually("the sweep", async || {
        join_all((0..=u8::MAX).map(&is_swept)).await.contains(&true)
    })
    .await;
}

#[tokio::test]
async fn shutdown_waits_for_the_background_cleanup_to_finish() {
    let server = Options::single("").start().await;
    litter(&server.client().await, async |_| {}).await;

    let url_at = |address: &str| format!("zookeeper://{address}");
    shutdown::waits_for_the_sweep(&server.addresses[0], url_at, "/expired").await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn the_cleanup_still_runs_if_the_first_connection_is_slow() {
    let server = Options::single("").start().await;
    litter(&server.client().await, async |_| {}).await;
    let proxy = Proxy::start_before(server.addresses[0].clone(), free_port()).await;

    // Delay the reply until the sweep has given up waiting for a connection.
    proxy.arm("%results", 0, Trip::LateReply(Duration::from_secs(7)));
    let locks = builder(format!("zookeeper://{}", proxy.address()));
    let _locks = locks.build_lazy().unwrap();
    proxy.tripped(1).await;

    until_one_is_swept(&server).await;
}

#[tokio::test]
async fn an_unreadable_result_is_skipped() {
    let server = Options::single("").start().await;
    let client = server.client().await;
    let acl = [Acl::new(Permission::ADMIN, AuthId::anyone())];
    let secret = CreateMode::Persistent.with_acls(Acls::new(&acl));
    litter(&client, async |folder| {
        // ZooKeeper lists children in hash order, and these names come before `expired` in that
        // order.
        for name in '@'..='C' {
            let path = format!("{folder}/{name}");
            client.create(&path, b"0\n", &secret).await.unwrap();
        }
    })
    .await;

    let _locks = connect(server.url()).await;
    until_one_is_swept(&server).await;
}

#[tokio::test]
async fn a_new_process_does_not_wait_an_hour_to_redo_an_interrupted_cleanup() {
    let server = Options::single("").start().await;
    let client = server.client().await;
    // Simulate a process that claimed each folder for sweeping and then exited.
    litter(&client, async |folder| {
        client.set_data(folder, b"sweeping", None).await.unwrap();
    })
    .await;

    let _locks = connect(server.url()).await;
    until_one_is_swept(&server).await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn an_undeletable_node_does_not_stop_the_cleanup() {
    let (server, locks) = single().await;
    let (client, store) = (server.client().await, locks.store());
    // Abandon a lock by acquiring it directly from the store, so that nothing renews or releases
    // it.
    let abandon = async |key: &str| {
        let mut lock = Lock::new(key, "token", TIMEOUT);
        lock.timeout = LONG;
        store.acquire(&[lock]).await.unwrap();
    };
    let acl = [Permission::READ, Permission::CREATE].map(|it| Acl::new(it, AuthId::anyone()));
    let undeletable = CreateMode::Persistent.with_acls(Acls::new(&acl));
    for number in 0..100 {
        let parent = format!("/distlock/stuck{number}");
        client.create(&parent, &[], &undeletable).await.unwrap();
        abandon(&format!("stuck{number}")).await;
    }
    abandon("free").await;
    eventually("the cleanup", async || nodes(&server, "free").await == 0).await;
    assert_eq!(nodes(&server, "stuck0").await, 1);
}
