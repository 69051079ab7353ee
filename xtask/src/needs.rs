//! Lists the programs that the tests need, and installs them.

use std::io::{IsTerminal, stdin};
use std::path::{Path, PathBuf};
use std::process::Command;

use self::Source::{Cargo, Conda, Debian, Npm, Pip, Unpacked};
use crate::command::{TARGET, cargo, output_of, relative, runs, succeed};
use crate::debian;
use crate::run::Run;

pub(crate) const STORES: &[&str] = &[
    "redis",
    "postgres",
    "mysql",
    "etcd",
    "zookeeper",
    "kubernetes",
];

/// The oldest major version of Redis that the tests support. The harness enforces the same minimum.
pub(crate) const MIN_REDIS_VERSION: u32 = 7;

/// The Rust version for Windows and macOS, which is the newest that conda-forge has. See `cross.rs`.
pub(crate) const CROSS_RUST: &str = "1.96";

/// The mdBook version that the settings and scripts in `xtask/book` are written for.
pub(crate) const MDBOOK: &str = "0.5";

/// The subfolder of `target` where `tests/macro_parity` looks for its tools.
const UNPACKED: &str = "tools/debian";

const WITH_FILE: &[&str] = &[
    "file",
    "redis",
    "postgres",
    "mysql",
    "etcd",
    "zookeeper",
    "kubernetes",
];

enum Source {
    /// A Debian package, with a function that checks whether the program is already installed from
    /// any source.
    Debian(fn() -> bool),
    /// Debian packages that we unpack into [`UNPACKED`] instead of installing them, because
    /// Debian's Rust tools conflict with its `rustup` package. The field is the path of a file that
    /// they provide.
    Unpacked(&'static str),
    /// A conda-forge package, used when Debian doesn't have the version that we need. It is
    /// installed under `target/tools`. The fields are the version and the name of a program in the
    /// package.
    Conda(&'static str, &'static str),
    /// A program that is installed with `cargo install`. The field is its version.
    Cargo(&'static str),
    /// An npm package, installed under `target/tools`. The field is its major and minor version.
    Npm(&'static str),
    /// A Python package, installed under `target/tools`. The field is its major and minor version.
    Pip(&'static str),
}

/// A dependency: its packages, the stores or commands that need it, and where to install it from.
type Need = (&'static str, &'static [&'static str], Source);

const NEEDS: &[Need] = &[
    // Whichever store they test, the random fault injection tests need Redis for their counters and
    // libfaketime to manipulate clocks.
    ("redis-server", WITH_FILE, Debian(has_redis)),
    ("redis-server", &["quick", "windows"], Debian(has_redis)),
    (
        "libfaketime",
        WITH_FILE,
        Debian(|| is_below("/usr/lib", "faketime/libfaketime.so.1")),
    ),
    ("openssl", STORES, Debian(|| runs("openssl", "version"))),
    ("curl", &["redis"], Debian(|| runs("curl", "--version"))),
    (
        "python3-redis",
        &["redis"],
        Debian(|| exists("/usr/lib/python3/dist-packages/redis")),
    ),
    (
        "python3-urllib3",
        &["redis"],
        Debian(|| exists("/usr/lib/python3/dist-packages/urllib3")),
    ),
    ("valkey-server", &["redis"], Conda("9.1", "valkey-server")),
    ("redis-server", &["redis"], Conda("8", "redis-server")),
    ("redis-server", &["redis"], Conda("6.2", "redis-server")),
    (
        "postgresql",
        &["postgres", "patroni"],
        Debian(|| runs("initdb", "-V") || is_below("/usr/lib/postgresql", "bin/initdb")),
    ),
    (
        "pgbouncer",
        &["postgres"],
        Debian(|| runs("pgbouncer", "-V") || exists("/usr/sbin/pgbouncer")),
    ),
    (
        "nutcracker",
        &["redis"],
        Debian(|| exists("/usr/sbin/nutcracker")),
    ),
    (
        "pgpool2",
        &["postgres"],
        Debian(|| exists("/usr/sbin/pgpool")),
    ),
    (
        "galera-4",
        &["mysql"],
        Debian(|| exists("/usr/lib/galera/libgalera_smm.so")),
    ),
    (
        "mariadb-server-core",
        &["mysql"],
        Debian(|| runs("mariadbd", "-V") || exists("/usr/sbin/mariadbd")),
    ),
    (
        "mariadb-client-core",
        &["mysql"],
        Debian(|| runs("my_print_defaults", "-V")),
    ),
    (
        "etcd-server",
        &["etcd", "kubernetes", "patroni"],
        Debian(|| runs("etcd", "--version")),
    ),
    (
        "etcd-client",
        &["etcd"],
        Debian(|| runs("etcdctl", "version")),
    ),
    (
        "libzookeeper-java",
        &["zookeeper"],
        Debian(|| exists("/usr/share/java/zookeeper.jar")),
    ),
    (
        "libcurator-recipes-java",
        &["zookeeper"],
        Debian(|| exists("/usr/share/java/curator-recipes.jar")),
    ),
    (
        "default-jdk-headless",
        &["zookeeper"],
        Debian(|| runs("javac", "--version")),
    ),
    (
        "kubernetes-server",
        &["kubernetes"],
        Conda("1.34", "kube-apiserver"),
    ),
    (
        "kubernetes-client",
        &["kubernetes"],
        Conda("1.34", "kubectl"),
    ),
    (
        "protobuf-compiler",
        &["compare"],
        Debian(|| runs("protoc", "--version")),
    ),
    (
        "libprotobuf-dev",
        &["compare"],
        Debian(|| exists("/usr/include/google/protobuf/descriptor.proto")),
    ),
    (
        "patroni",
        &["patroni"],
        Debian(|| runs("patroni", "--version")),
    ),
    (
        "python3-etcd",
        &["patroni"],
        Debian(|| exists("/usr/lib/python3/dist-packages/etcd")),
    ),
    (
        "haproxy",
        &["patroni"],
        Debian(|| exists("/usr/sbin/haproxy")),
    ),
    ("npm", &["stripe"], Debian(|| runs("npm", "--version"))),
    (
        "python3-pip",
        &["stripe"],
        Debian(|| output_of("python3 -m pip --version").is_ok()),
    ),
    ("stripe-stateful-mock", &["stripe"], Npm("0.0")),
    ("localstripe", &["stripe"], Pip("1.15")),
    (
        "nats-server",
        &["queue"],
        Debian(|| exists("/usr/sbin/nats-server")),
    ),
    ("iproute2", &["partitions"], Debian(|| runs("ip", "-V"))),
    (
        "nftables",
        &["partitions"],
        Debian(|| runs("nft", "--version") || exists("/usr/sbin/nft")),
    ),
    (
        "prometheus",
        &["alerts"],
        Debian(|| runs("prometheus", "--version") && runs("promtool", "--version")),
    ),
    (
        "libssl-dev",
        &["applications"],
        Debian(|| exists("/usr/include/openssl/ssl.h")),
    ),
    (
        "pkg-config",
        &["applications"],
        Debian(|| runs("pkg-config", "--version")),
    ),
    ("mysql-server", &["mysqld"], Conda("9", "mysqld")),
    ("mysql-server", &["versions"], Conda("8.0.22", "mysqld")),
    (
        "mysql-server",
        &["versions", "failovers"],
        Conda("8.4", "mysqld"),
    ),
    // Add `tzdata`, because this PostgreSQL build looks for time zone data in its own folder, but
    // doesn't declare the dependency.
    (
        "postgresql tzdata=*",
        &["versions"],
        Conda("12", "postgres"),
    ),
    ("postgresql", &["versions"], Conda("18", "postgres")),
    (
        "kubernetes-server",
        &["versions"],
        Conda("1.25", "kube-apiserver"),
    ),
    ("mdbook", &["book"], Conda(MDBOOK, "mdbook")),
    ("lychee", &["lints", "links"], Conda("0.23", "lychee")),
    ("cargo-deny", &["lints"], Conda("0.19", "cargo-deny")),
    ("actionlint", &["lints"], Conda("1.7", "actionlint")),
    (
        "rust rust-src rust-std-x86_64-pc-windows-msvc rust-std-aarch64-apple-darwin",
        &["promises", "windows"],
        Conda(CROSS_RUST, "rustc"),
    ),
    ("wine", &["windows"], Debian(|| runs("wine", "--version"))),
    (
        "wine64",
        &["windows"],
        Debian(|| exists("/usr/lib/wine/wine64")),
    ),
    (
        "gcc-mingw-w64-x86-64-win32",
        &["windows"],
        Debian(|| runs("x86_64-w64-mingw32-gcc", "--version")),
    ),
    // This LLVM version must be able to read the coverage profiles that our pinned Rust compiler
    // produces.
    (
        "llvm-22",
        &["coverage"],
        Unpacked("usr/lib/llvm-22/bin/llvm-cov"),
    ),
    (
        "rust-web-analyzer rust-web-src",
        &["editor"],
        Unpacked("usr/bin/rust-analyzer"),
    ),
    // This version of cargo-semver-checks can read the rustdoc JSON of `CROSS_RUST`.
    ("cargo-semver-checks", &["promises"], Cargo("0.52.0")),
];

/// Installs any missing programs with [`install`], and records that as a step of the run. Returns
/// whether the tests can proceed.
pub(crate) fn provide(run: &Run, users: &[&str]) -> bool {
    missing(users).is_empty()
        || run
            .step("installation", &run.invocation, || install(users))
            .is_some()
}

/// Installs the programs that the given stores or commands need. If `micromamba` is missing, the
/// servers from conda-forge are skipped, unless `CI=true` is set.
pub(crate) fn install(users: &[&str]) -> Result<(), String> {
    let mut wanted = missing(users);

    // Report an outdated Redis instead of upgrading it, because the installed server may be in use.
    let is_redis = |need: &&Need| matches!(need, ("redis-server", _, Debian(_)));
    if wanted.iter().any(is_redis)
        && let Some(version) = redis_version()
    {
        return Err(format!(
            "redis-server has version {version}, and the tests need {MIN_REDIS_VERSION} or later"
        ));
    }

    if !runs("micromamba", "--version") {
        wanted.retain(|(_, users, source)| {
            is_ci()
                || !matches!(source, Conda(..))
                || !users.iter().any(|user| STORES.contains(user))
        });
        if wanted
            .iter()
            .any(|(.., source)| matches!(source, Conda(..)))
        {
            return Err(
                "mdBook, the lint tools, the cross compiler and some servers come from conda-forge; install micromamba"
                    .to_owned(),
            );
        }
    }
    if wanted.is_empty() {
        return Ok(());
    }
    println!("The tests need these packages:\n{}", list(&wanted));
    if !is_ci() && stdin().is_terminal() {
        ask()?;
    }
    let of_debian = wanted
        .iter()
        .filter(|(.., source)| matches!(source, Debian(_)));
    debian::install(&of_debian.map(|(package, ..)| *package).collect::<Vec<_>>())?;
    for (package, _, source) in &wanted {
        install_one(package, source)?;
    }

    wanted.retain(|need| !is_there(need));
    if wanted.is_empty() {
        Ok(())
    } else {
        let packages: Vec<_> = wanted.iter().map(|(package, ..)| *package).collect();
        Err(format!(
            "the installation has left {} missing or too old",
            packages.join(", ")
        ))
    }
}

/// Installs one package. Debian packages are skipped, because the caller installs all of those with
/// a single command.
fn install_one(package: &str, source: &Source) -> Result<(), String> {
    match source {
        Debian(_) => {}
        Unpacked(_) => debian::unpack(package, &Path::new(TARGET).join(UNPACKED))?,
        Conda(version, _) => {
            let create = [
                "create",
                "--quiet",
                "--yes",
                "--override-channels",
                "--channel",
                "conda-forge",
                "--prefix",
            ];
            let names = package.split(' ').map(|name| with_version(name, version));
            succeed(
                Command::new("micromamba")
                    .args(create)
                    .arg(prefix(package, version))
                    .args(names),
            )?;
        }
        Npm(version) => succeed(
            Command::new("npm")
                .args(["install", "--ignore-scripts", "--no-audit", "--prefix"])
                .arg(prefix(package, version))
                .arg(format!("{package}@{version}")),
        )?,
        Pip(version) => succeed(
            Command::new("python3")
                .args(["-m", "pip", "install", "--quiet", "--target"])
                .arg(prefix(package, version))
                .arg(format!("{package}=={version}.*")),
        )?,
        // Use a debug build, because optimizing would add more compile time than it would save at
        // run time.
        Cargo(version) => {
            let install = [
                "install",
                "--locked",
                "--debug",
                "--config=profile.dev.package.'*'.opt-level=0",
            ];
            succeed(
                cargo()
                    .args(install)
                    .args(["--version", version, package, "--root"])
                    .arg(cache(version)),
            )?;
        }
    }
    Ok(())
}

/// Adds a version to the name of a package from conda-forge, unless the name already specifies one.
fn with_version(name: &str, version: &str) -> String {
    if name.contains('=') {
        name.to_owned()
    } else {
        format!("{name}={version}")
    }
}

pub(crate) fn is_ci() -> bool {
    std::env::var("CI").is_ok_and(|ci| ci == "true")
}

pub(crate) fn is_missing(user: &str) -> bool {
    !missing(&[user]).is_empty()
}

fn missing(users: &[&str]) -> Vec<&'static Need> {
    NEEDS
        .iter()
        .filter(|need| need.1.iter().any(|user| users.contains(user)) && !is_there(need))
        .collect()
}

fn is_there((package, _, source): &Need) -> bool {
    match source {
        Debian(is_there) => is_there(),
        Unpacked(file) => Path::new(TARGET).join(UNPACKED).join(file).exists(),
        Conda(version, program) => prefix(package, version).join("bin").join(program).exists(),
        Cargo(_) => program(package).exists(),
        Npm(version) => prefix(package, version)
            .join("node_modules")
            .join(package)
            .exists(),
        Pip(version) => prefix(package, version).join(package).exists(),
    }
}

fn list(needs: &[&Need]) -> String {
    let line = |(package, _, source): &&Need| match source {
        Debian(_) => format!("  {package}, with apt-get as root"),
        Unpacked(_) => format!("  {package}, with apt-get and dpkg into target/tools"),
        Conda(version, _) => {
            format!("  {package} {version}, with micromamba from conda-forge into target/tools")
        }
        Cargo(version) => {
            format!("  {package} {version}, with cargo install into ~/.cache/distlock")
        }
        Npm(version) => format!("  {package} {version}, with npm into target/tools"),
        Pip(version) => format!("  {package} {version}, with pip into target/tools"),
    };
    needs.iter().map(line).collect::<Vec<_>>().join("\n")
}

fn ask() -> Result<(), String> {
    eprint!("Install them? [y/N] ");
    match stdin().lines().next() {
        Some(Ok(answer)) if ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) => Ok(()),
        _ => Err("the installation was declined".to_owned()),
    }
}

/// Returns the path of a [`program`] for use in a command line.
pub(crate) fn tool(name: &str) -> String {
    relative(&program(name))
}

/// Returns the path of a program that we install from conda-forge or with Cargo. For any other
/// program, returns just the name, so that it is looked up on the `PATH`.
pub(crate) fn program(name: &str) -> PathBuf {
    let path = |(package, _, source): &Need| match source {
        Conda(version, program) if *program == name => {
            Some(prefix(package, version).join("bin").join(name))
        }
        Cargo(version) if *package == name => Some(cache(version).join("bin").join(name)),
        _ => None,
    };
    NEEDS.iter().find_map(path).unwrap_or_else(|| name.into())
}

/// Returns the installation folder for packages from conda-forge, npm or pip. It is named after the
/// first package.
pub(crate) fn prefix(packages: &str, version: &str) -> PathBuf {
    let package = packages.split(' ').next().unwrap_or(packages);
    Path::new(TARGET).join(format!("tools/{package}-{version}"))
}

/// Returns the installation folder for a program from `cargo install`. The build takes minutes, so
/// all clones of the repository share this folder.
fn cache(version: &str) -> PathBuf {
    std::env::home_dir()
        .unwrap_or_else(|| TARGET.into())
        .join(".cache/distlock")
        .join(version)
}

fn has_redis() -> bool {
    redis_version().is_some_and(|version| version >= MIN_REDIS_VERSION)
}

/// Reads the major version from a line such as `Redis server v=7.0.15 sha=..`.
fn redis_version() -> Option<u32> {
    let line = output_of("redis-server --version").ok()?;
    let (_, version) = line.split_once(" v=")?;
    version.split('.').next()?.parse().ok()
}

fn exists(path: &str) -> bool {
    Path::new(path).exists()
}

/// Returns whether `file` exists in `folder` or in one of its direct subfolders. Debian names some
/// folders after the architecture or the version.
fn is_below(folder: &str, file: &str) -> bool {
    let folders = std::fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    folders
        .chain([folder.into()])
        .any(|folder| folder.join(file).exists())
}
