//! Programs in versions that Debian doesn't have. They come from conda-forge, and stay under `target/tools`.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::needs::{runs, succeed};

const TOOLS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/tools");

/// Installs Valkey 9, Redis 8 and the Kubernetes API server. Returns whether all are there.
pub(crate) fn install_servers() -> Result<bool, String> {
    Ok(install("valkey-server", "9.1", "valkey-server")?.is_some()
        && install("redis-server", "8", "redis-server")?.is_some()
        && install("kubernetes-server", "1.34", "kube-apiserver")?.is_some())
}

/// Returns the path of a package's `program`, or `None` if it is missing and there is no `micromamba`.
pub(crate) fn install(package: &str, version: &str, program: &str) -> Result<Option<PathBuf>, String> {
    let prefix = Path::new(TOOLS).join(format!("{package}-{version}"));
    let program = prefix.join("bin").join(program);
    if !program.exists() && runs("micromamba", "--version") {
        println!("==> installing {package} {version} from conda-forge into target/tools");
        let create = ["create", "--quiet", "--yes", "--override-channels", "--channel", "conda-forge", "--prefix"];
        succeed(Command::new("micromamba").args(create).arg(prefix).arg(format!("{package}={version}")))?;
    }
    Ok(program.exists().then_some(program))
}
