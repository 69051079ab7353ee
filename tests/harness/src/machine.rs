//! Skips tests that can't run on this machine.

use std::io::Write;
use std::process::Command;

/// Reports that a test can't run on this machine. In CI, the test fails instead of being skipped.
pub fn skip(reason: &str) {
    let text = format!("not run, because {reason}");
    assert!(!std::env::var("CI").is_ok_and(|ci| ci == "true"), "{text}");
    // Write to stderr directly, because the test runner would capture the output of `eprintln`.
    let _ = writeln!(std::io::stderr(), "NOTE {text}");
}

/// Returns whether tests can create namespaces on this machine. If they can't, reports the test as
/// skipped.
pub async fn has_namespaces() -> bool {
    let unshare = || Command::new("unshare").args(["-rmipf", "true"]).status();
    let status = tokio::task::spawn_blocking(unshare).await.unwrap();
    let has_them = status.is_ok_and(|status| status.success());
    if !has_them {
        skip("this machine doesn't allow `unshare`");
    }
    has_them
}
