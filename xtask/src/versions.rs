//! `cargo xtask full versions`: runs the behavior suite and the main error handling tests against
//! the oldest server versions that we support, and against versions newer than those in CI.

use crate::command::relative;
use crate::needs::{self, STORES};
use crate::programs;
use crate::programs::ALL_FEATURES;
use crate::run::Run;
use crate::suites::Suite::{Gate, Long};

/// The name prefixes of one store's tests.
struct Tests {
    behavior: &'static [&'static str],
    error_paths: &'static [&'static str],
}

const REDIS: Tests = Tests {
    behavior: &["redis::", "sentinel::", "cluster::", "redlock::"],
    error_paths: &[
        "stores::redis::redis_6::",
        "stores::redis::transient_faults::",
        "stores::redis::full_memory::",
        "stores::redis::foreign::",
        "stores::redis::sentinel::failover::",
        "stores::redis::cluster::failover::",
        "stores::redis::cluster::slots::",
    ],
};

const POSTGRES: Tests = Tests {
    behavior: &["postgres::"],
    error_paths: &["stores::postgres::faults::", "stores::postgres::limits::"],
};

const MYSQL: Tests = Tests {
    behavior: &["mysql::"],
    error_paths: &["stores::mysql::"],
};

const KUBERNETES: Tests = Tests {
    behavior: &["kubernetes::"],
    error_paths: &["stores::coordination::kubernetes::"],
};

pub(crate) fn test(run: &Run) {
    if !needs::provide(run, &[STORES, &["versions"]].concat()) {
        return;
    }

    test_on(run, "Redis 6.2", "DISTLOCK_REDIS_6=true", &REDIS);
    for version in ["12", "18"] {
        let server = binary("postgresql", version, "postgres");
        let variable = format!("DISTLOCK_POSTGRES={server}");
        test_on(run, &format!("PostgreSQL {version}"), &variable, &POSTGRES);
    }
    for version in ["8.0.22", "8.4"] {
        let server = binary("mysql-server", version, "mysqld");
        let variable = format!("DISTLOCK_MYSQLD={server}");
        test_on(run, &format!("MySQL {version}"), &variable, &MYSQL);
    }

    let server = binary("kubernetes-server", "1.25", "kube-apiserver");
    let variable = format!("DISTLOCK_KUBE_APISERVER={server}");
    test_on(run, "Kubernetes 1.25", &variable, &KUBERNETES);
}

/// Runs a store's tests on `server`. `variable` is a `NAME=value` environment setting that tells
/// the harness to start that server.
fn test_on(run: &Run, server: &str, variable: &str, tests: &Tests) {
    let cargo_test = format!("{variable} {ALL_FEATURES}");
    let targets = "--bins --test behavior --test it";

    for program in programs::build(run, server, &cargo_test, targets)
        .iter()
        .flatten()
    {
        let wanted = match &*program.name {
            "behavior" => tests.behavior,
            "it" => tests.error_paths,
            _ => continue,
        };

        // Some tests use settings that only MariaDB has, so they can't run on MySQL.
        program.test(run, &[Gate, Long], |test| {
            wanted.iter().any(|start| test.starts_with(start))
                && !test.contains("galera")
                && !test.contains("mariadb")
        });
    }
}

/// Returns the path of `program` in the given version of a conda-forge package.
pub(crate) fn binary(package: &str, version: &str, program: &str) -> String {
    relative(&needs::prefix(package, version).join("bin").join(program))
}
