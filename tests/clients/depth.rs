//! Compiles each case with each client library, and checks how high its `recursion_limit` has to
//! be.
//!
//! Each case is compiled as a separate program. The compiler caches which types are `Send`, so in a
//! shared program one case could hide the failure of another.

use std::fs;
use std::path::Path;
use std::process::Command;

use harness::libraries;
use rstest::rstest;

use crate::cases::CASES;

/// The crates that the cases use.
const CRATES: &[&str] = &[
    "async_trait",
    "axum",
    "distlock",
    "tokio",
    "tower",
    "tracing",
];

/// The Cargo arguments for building the workspace, which includes reqwest and sqlx. CI runs this
/// build anyway.
const WORKSPACE: &str = "--workspace --all-features --test clients";

/// The Cargo arguments for building the additional client crates, which CI doesn't build.
const MORE: &str = "--manifest-path tests/clients/more/Cargo.toml --target-dir target";

/// The compiler's default `recursion_limit`.
const DEFAULT_LIMIT: u32 = 128;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients");

#[rstest]
#[case("reqwest")]
#[case("sqlx")]
fn each_api_needs_only_a_slightly_higher_recursion_limit_than_a_plain_function(
    #[case] client: &str,
) {
    let body = format!("bodies/{client}.rs");
    Compiler::new(WORKSPACE, client, &body).assert_few_levels();
}

/// This test compiles the programs but doesn't run them, because the cloud SDKs would try to
/// contact the instance metadata service.
#[rstest]
#[case("async_nats", "more/src/async_nats.rs")]
#[case("aws_sdk_sqs aws_config", "more/src/aws_sdk_sqs.rs")]
#[case("lettre", "more/src/lettre.rs")]
#[case("object_store", "more/src/object_store.rs")]
#[case("redis", "more/src/redis.rs")]
#[case("reqwest", "bodies/reqwest.rs")]
#[case("tonic tonic_prost", "more/src/tonic.rs")]
#[ignore = "`cargo xtask full clients` runs it"]
fn more_clients_compile(#[case] crates: &str, #[case] body: &str) {
    Compiler::new(MORE, crates, body).assert_few_levels();
}

/// Compiles the cases with the file at `body` as their `body` module.
struct Compiler<'a> {
    body: &'a str,
    flags: Vec<String>,
}

impl<'a> Compiler<'a> {
    /// `crates` lists the crates that `body` uses, separated by spaces.
    fn new(build: &str, crates: &str, body: &'a str) -> Compiler<'a> {
        let crates: Vec<_> = CRATES.iter().copied().chain(crates.split(' ')).collect();
        let flags = libraries::flags(build, &crates);
        Compiler { body, flags }
    }

    fn assert_few_levels(&self) {
        let plain = self.smallest_limit("plain");
        println!("a plain function with {} needs {plain} levels", self.body);

        let mut failures = Vec::new();
        for case in CASES {
            let (name, limit) = (case.name, plain + case.extra_levels);
            if let Err(errors) = self.compile(name, limit) {
                failures.push(format!("`{name}` fails with a limit of {limit}:\n{errors}"));
            }
        }
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }

    /// Returns the smallest `recursion_limit` with which `case` compiles.
    fn smallest_limit(&self, case: &str) -> u32 {
        self.compile(case, DEFAULT_LIMIT).unwrap();

        let limits: Vec<_> = (1..=DEFAULT_LIMIT).collect();
        let too_low = limits.partition_point(|&limit| self.compile(case, limit).is_err());
        limits[too_low]
    }

    /// Compiles a program that spawns `case`. Returns the start of the compiler's output on failure.
    fn compile(&self, case: &str, limit: u32) -> Result<(), String> {
        let body = self.body;
        let program = format!(
            r#"
            #![recursion_limit = "{limit}"]
            #[path = r"{FOLDER}/app.rs"] mod app;
            #[path = r"{FOLDER}/{body}"] mod body;
            #[path = r"{FOLDER}/cases/{case}.rs"] mod case;

            fn main() {{
                std::hint::black_box::<fn(_)>(|app| drop(tokio::spawn(case::run(app))));
            }}
            "#
        );
        let out = tempfile::tempdir().unwrap();
        fs::write(out.path().join("main.rs"), program).unwrap();

        // Use the `rustc` from Cargo's directory, because the libraries were built with that
        // compiler.
        let output = Command::new(Path::new(env!("CARGO")).with_file_name("rustc"))
            .args(["--edition=2024", "--cap-lints=allow", "--emit=metadata"])
            .arg("--out-dir")
            .args([out.path(), &out.path().join("main.rs")])
            .args(&self.flags)
            .output()
            .unwrap();

        if output.status.success() {
            return Ok(());
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        Err(errors.split_inclusive('\n').take(10).collect())
    }
}
