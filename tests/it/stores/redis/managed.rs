//! Tests how distlock handles the restrictions of managed Redis services.

use super::*;

/// The test uses a single-node cluster to stand in for a sharding proxy, because both reject
/// commands that span several slots.
#[tokio::test]
async fn multi_key_locks_work_behind_a_sharded_endpoint() {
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
async fn the_error_names_a_command_that_scripts_cannot_use() {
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

#[tokio::test]
async fn no_lock_is_acquired_if_scripts_are_disabled() {
    let server = Server::options()
        .directive("rename-command EVAL", "HIDDEN")
        .directive("rename-command EVALSHA", "HIDDEN_SHA")
        .start()
        .await;
    let lazy = builder(server.url()).build_lazy().unwrap();
    for error in [
        builder(server.url()).build().await.unwrap_err(),
        lazy.lock("k").acquire().await.unwrap_err(),
        lazy.lock("k").wait(LONG).acquire().await.unwrap_err(),
    ] {
        assert!(
            !error.is_transient() && error.to_string().contains("EVAL"),
            "{error}"
        );
    }
    assert_eq!(server.keys().await, [""; 0]);
}

#[tokio::test]
async fn a_standalone_url_is_rejected_for_a_cluster_node_or_a_sentinel() {
    let cluster = Cluster::start(3, 0).await;
    let guarded = Guarded::start_with(0, Server::options(), Passwords::default()).await;
    let nodes = cluster
        .nodes
        .iter()
        .map(|node| (node.url(), "redis-cluster://"));
    let sentinel = format!("redis://{}", guarded.sentinels[0].address());
    for (url, scheme) in nodes.chain([(sentinel, "redis-sentinel://")]) {
        let error = builder(&url).build().await.unwrap_err().to_string();
        assert!(error.contains(scheme), "{error}");
        let findings = builder(&url).build_lazy().unwrap().diagnose().await;
        let names_it = |finding: &distlock::Finding| {
            finding.severity == distlock::Severity::Error && format!("{finding:?}").contains(scheme)
        };
        assert!(findings.iter().any(names_it), "{findings:?}");
    }
}
