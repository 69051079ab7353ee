//! What managed services do differently.

use super::*;

/// A cluster of one node refuses keys of several slots, as a proxy before shards does.
#[tokio::test]
async fn several_keys_work_behind_a_sharded_endpoint() {
    let cluster = Cluster::start(1, 0).await;
    let locks = connect(&cluster.nodes[0].url()).await;
    let fenced = |keys: &[&str]| locks.lock_all(keys.iter().copied()).fencing_token(true);
    let both = fenced(&["a", "b"]).acquire().await.unwrap();
    for other in ["c", "d", "e", "f"] {
        assert!(fenced(&["b", other]).acquire().await.unwrap_err().is_busy());
        fenced(&[other])
            .acquire()
            .await
            .unwrap()
            .release()
            .await
            .unwrap();
    }
    let (token, waiter) = (
        both.lease().fencing_token(),
        tokio::spawn(fenced(&["a", "c"]).wait(LONG).acquire()),
    );
    both.release().await.unwrap();
    assert!(waiter.await.unwrap().unwrap().lease().fencing_token() > token);
}

#[tokio::test]
async fn a_command_that_scripts_lack_is_named() {
    let server = Server::options()
        .directive("rename-command TIME", "CLOCK")
        .start()
        .await;
    let error = connect(&server.url())
        .await
        .lock("k")
        .fencing_token(true)
        .acquire()
        .await
        .unwrap_err();
    assert!(
        !error.is_transient() && error.to_string().contains("`TIME`"),
        "{error}"
    );
}
