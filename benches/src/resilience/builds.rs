//! What an attribute costs its user at each build.

use std::fmt::Write;
use std::fs;
use std::process::Command;

use super::Scenario;
use crate::cpu::of_family;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "builds",
    title: "200 functions",
    about: "A program has 200 small functions with the same attribute and return type. Each figure is the processor time for that one crate, \
            without incremental compilation, divided by that with `#[tracing::instrument]` right before. The code is the growth of the \
            stripped release binary from 1 function to 200.",
    columns: &[
        "release",
        "debug",
        "check",
        "KB a function",
        "KB with `instrument`",
    ],
    cases: &[
        "`ttl, retry`",
        "`wait, idempotent, on_drop = finish`",
        "`wait, blocking`",
        "`scheduled`",
    ],
    run: |case| Box::pin(async move { run(case) }),
};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const FUNCTIONS: usize = 200;
const COMMANDS: [&[&str]; 3] = [&["build", "--release"], &["build"], &["check"]];

const MANIFEST: &str = r#"
[workspace]
[package]
name = "functions"
edition = "2024"
[dependencies]
distlock = { path = "../.." }
tokio = { version = "1", features = ["rt"] }
tracing = "0.1"
[profile.release]
strip = true
"#;

/// A function, with `NUMBER` to replace.
fn function(case: &str) -> String {
    let lock = |arguments| {
        format!(r#"#[distlock::distributed_lock(key = "orderNUMBER:<id>", {arguments})]"#)
    };
    let (attribute, is_async) = match case {
        "instrument" => ("#[tracing::instrument]".to_owned(), true),
        "`ttl, retry`" => (lock(r#"ttl = "30s", retry = 3"#), true),
        "`wait, blocking`" => (lock(r#"wait = "10s", blocking"#), false),
        "`scheduled`" => (
            r#"#[distlock::scheduled(key = "jobNUMBER:<id>", every = "1h")]"#.to_owned(),
            true,
        ),
        _ => (
            lock(r#"wait = "10s", idempotent = "24h", on_drop = finish"#),
            true,
        ),
    };
    let (signature, work) = (
        "fn fNUMBER(id: u64) -> Outcome",
        "std::hint::black_box(id + NUMBER); Ok(())",
    );
    if is_async {
        format!("{attribute} async {signature} {{ tokio::task::yield_now().await; {work} }}")
    } else {
        format!("{attribute} {signature} {{ {work} }}")
    }
}

fn program(case: &str, functions: usize) -> String {
    let call = if case.contains("blocking") {
        "async move { fNUMBER(id) }"
    } else {
        "fNUMBER(id)"
    };
    let (mut text, mut calls) = (
        "type Outcome = Result<(), distlock::LockError>;\n".to_owned(),
        String::new(),
    );
    for number in (0..functions).map(|number| number.to_string()) {
        writeln!(text, "{}", function(case).replace("NUMBER", &number)).unwrap();
        writeln!(calls, "|id| Box::pin({}),", call.replace("NUMBER", &number)).unwrap();
    }
    format!(
        "{text}
        const CALLS: &[fn(u64) -> std::pin::Pin<Box<dyn Future<Output = Outcome> + Send>>] = &[{calls}];
        fn main() {{
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            std::hint::black_box(CALLS).iter().for_each(|call| drop(runtime.block_on(call(7))));
        }}"
    )
}

fn run(case: &str) -> String {
    let folder = format!("{ROOT}/target/functions");
    fs::create_dir_all(format!("{folder}/src")).unwrap();
    fs::write(format!("{folder}/Cargo.toml"), MANIFEST).unwrap();
    fs::copy(format!("{ROOT}/Cargo.lock"), format!("{folder}/Cargo.lock")).unwrap();
    let build = |command: &[&str], case, functions| {
        fs::write(format!("{folder}/src/main.rs"), program(case, functions)).unwrap();
        let (mut cargo, before) = (
            Command::new("cargo"),
            of_family(std::process::id()).unwrap(),
        );
        cargo
            .args(command)
            .args(["--quiet", "--target-dir", "target"])
            .current_dir(&folder)
            .env("CARGO_INCREMENTAL", "0");
        assert!(cargo.status().unwrap().success());
        of_family(std::process::id()).unwrap() - before
    };
    let bytes = || {
        fs::metadata(format!("{folder}/target/release/functions"))
            .unwrap()
            .len() as f64
    };
    let (mut cells, mut sizes) = (Vec::new(), Vec::new());
    for command in COMMANDS {
        let [baseline, ours] = ["instrument", case].map(|case| {
            // This builds the dependencies, too.
            build(command, case, 1);
            let (one, time) = (bytes(), build(command, case, FUNCTIONS));
            sizes.push((bytes() - one) / (FUNCTIONS - 1) as f64 / 1e3);
            time
        });
        cells.push(format!("{:.2}", ours / baseline));
    }
    format!("{} | {:.1} | {:.1}", cells.join(" | "), sizes[1], sizes[0])
}
