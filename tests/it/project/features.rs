//! Tests which features distlock enables in its dependencies when an application builds it.

use std::process::Command;

/// Returns the output of `cargo tree` when distlock is built with `features`. It lists every crate
/// with its version and enabled features.
fn tree(features: &str) -> String {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--package=distlock", "--edges=normal"])
        .args(["--prefix=none", "--format={p} {f}", "--features", features])
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{error}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the features that are enabled in `crate_name` when distlock is built with `features`.
fn features_of(crate_name: &str, features: &str) -> Vec<String> {
    let tree = tree(features);
    let line = tree
        .lines()
        .find_map(|it| it.strip_prefix(&format!("{crate_name} v")));
    let list = line.unwrap().split(' ').nth(1).unwrap();
    list.split(',').map(str::to_owned).collect()
}

#[test]
fn the_tls_features_of_the_redis_crate_stay_disabled() {
    let features = features_of("redis", "tls,postgres,mysql,etcd,kubernetes,zookeeper-tls");
    assert!(!features.concat().contains("tls"), "{features:?}");
}

#[test]
fn the_no_provider_feature_variants_do_not_enable_ring() {
    let providers = |features: &str| {
        let mut found = features_of("rustls", features);
        found.retain(|feature| ["ring", "aws_lc_rs"].contains(&feature.as_str()));
        found
    };
    for feature in ["tls", "postgres", "mysql", "etcd", "kubernetes"] {
        assert_eq!(providers(feature), ["ring"], "{feature}");
        assert_eq!(
            providers(&format!("{feature}-no-provider")),
            [""; 0],
            "{feature}"
        );
    }
    // The ZooKeeper client turns on rustls's default provider.
    assert_eq!(providers("zookeeper-tls-no-provider"), ["aws_lc_rs"]);
}

#[test]
fn each_metrics_feature_builds_only_its_own_version() {
    for (feature, expected) in [("metrics", [true, false]), ("metrics-0_25", [false, true])] {
        let tree = tree(feature);
        let is_built = |version| tree.contains(&format!("\nmetrics v{version}."));
        assert_eq!(["0.24", "0.25"].map(is_built), expected, "{feature}");
    }
}
