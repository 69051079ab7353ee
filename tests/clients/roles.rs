//! The entry point of child processes. See `harness::process`.

/// Runs an instance of the service in a child process. In an ordinary test run, this does nothing.
#[test]
fn child_entry() {
    if let Some((_, arguments)) = harness::process::role() {
        // Print a newline to end libtest's unfinished `test ... ` line.
        println!();
        crate::replicas::serve(&arguments[0], arguments[1].clone());
    }
}
