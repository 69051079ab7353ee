//! Describes the machine and the software versions that a run used.

use std::process::Command;

use crate::contender::Contender;
use crate::lineup::LIBRARIES;

/// The lock file, which lists the dependency versions that this program was built with.
const LOCK_FILE: &str = include_str!("../Cargo.lock");

/// Returns a Markdown list with the date, the machine, and the server and compiler versions.
pub(crate) fn platform() -> String {
    let cpu = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    [
        format!("- date: {}", output("date", &["-u", "+%Y-%m-%d %H:%M UTC"])),
        format!(
            "- machine: {}, {cores} cores, {}",
            model(&cpu),
            output("uname", &["-sr"])
        ),
        format!(
            "- Redis: {}",
            version_after("v=", &output("redis-server", &["--version"]))
        ),
        format!(
            "- PostgreSQL: {}",
            version_after("(PostgreSQL) ", &output("psql", &["--version"]))
        ),
        format!(
            "- etcd: {}",
            version_after(
                "etcd Version: ",
                &output("etcd", &["--version"]).replace('\n', " ")
            )
        ),
        format!(
            "- ZooKeeper: {}",
            output(
                "dpkg-query",
                &[
                    "--show",
                    "--showformat=${source:Upstream-Version}",
                    "libzookeeper-java"
                ]
            )
        ),
        format!("- Rust: {}", output("rustc", &["--version"])),
    ]
    .join("\n")
}

/// Like [`platform`], but also lists the versions of all libraries that take part.
pub(crate) fn description() -> String {
    let mut lines = vec![
        platform(),
        format!(
            "- redis (the crate, also for hand-written code): {}",
            of_package("redis")
        ),
        format!(
            "- tokio-postgres (also for hand-written code): {}",
            of_package("tokio-postgres")
        ),
        format!("- distlock: {}", of_package("distlock")),
    ];
    lines.extend(
        LIBRARIES
            .iter()
            // Skip names with a comma, which are other configurations of a library that is already
            // listed.
            .filter(|contender| !contender.name.contains(','))
            .map(|contender| format!("- {}: {}", contender.name, version(contender))),
    );
    lines.join("\n")
}

fn version(contender: &Contender) -> &'static str {
    of_package(if contender.name == "distributed-lock" {
        "distributed-lock-redis"
    } else {
        contender.name
    })
}

/// Returns a package's version from the lock file. If there are several, it returns the last one.
fn of_package(name: &str) -> &'static str {
    let entry = LOCK_FILE
        .rsplit_once(&format!("\nname = \"{name}\"\nversion = \""))
        .map(|(_, rest)| rest);
    entry
        .and_then(|rest| rest.split('"').next())
        .unwrap_or("unknown")
}

fn model(cpuinfo: &str) -> &str {
    let line = cpuinfo.lines().find(|line| line.starts_with("model name"));
    line.and_then(|line| line.split_once(": "))
        .map_or("unknown processor", |(_, model)| model.trim())
}

/// Returns the word after `mark`, such as `7.0.15` in `Redis server v=7.0.15 sha=..`.
fn version_after<'a>(mark: &str, text: &'a str) -> &'a str {
    text.split_once(mark)
        .and_then(|(_, rest)| rest.split(' ').next())
        .unwrap_or("unknown")
}

fn output(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    output.map_or("unknown".to_owned(), |output| {
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::{model, of_package, version_after};

    #[test]
    fn versions_come_from_the_lock_file() {
        assert_eq!(of_package("distlock-compare"), env!("CARGO_PKG_VERSION"));
        assert_ne!(of_package("rslock"), "unknown");
        assert_eq!(of_package("no-such-package"), "unknown");
    }

    #[test]
    fn versions_are_parsed_from_program_output() {
        assert_eq!(
            version_after(
                "v=",
                "Redis server v=7.0.15 sha=00000000:0 malloc=jemalloc-5.3.0 bits=64"
            ),
            "7.0.15"
        );
        assert_eq!(
            version_after(
                "(PostgreSQL) ",
                "psql (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)"
            ),
            "15.18"
        );
        assert_eq!(version_after("v=", ""), "unknown");
    }

    #[test]
    fn the_cpu_model_is_parsed_from_cpuinfo() {
        assert_eq!(
            model("processor\t: 0\nmodel name\t: AMD EPYC\n"),
            "AMD EPYC"
        );
        assert_eq!(model(""), "unknown processor");
    }
}
