//! Copies the code of the recipes and of three examples to `OUT_DIR`, where the tests include it.

mod markdown;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(env::var("OUT_DIR")?);

    // Otherwise a test could go on including a block that has left its page.
    fs::remove_dir_all(&out)?;
    fs::create_dir(&out)?;

    for folder in [
        "../../docs/recipes",
        "../../docs/concepts",
        "../../docs/start",
    ] {
        println!("cargo::rerun-if-changed={folder}");
        for entry in fs::read_dir(folder)? {
            let page = entry?.path();
            if page.extension().is_some_and(|extension| extension == "md") {
                copy_blocks(&page, &out)?;
            }
        }
    }

    fs::write(out.join("fenced_writes.rs"), example("fenced_writes.rs")?)?;

    // The tests replace the modules `shop` and `database` with their fakes.
    let service = example("service/src/main.rs")?.replace("mod shop;", "use crate::shop;");
    fs::write(out.join("service.rs"), service)?;
    let jobs = example("tenant_jobs.rs")?;
    let (jobs, _) = jobs.split_once("mod database").ok_or("no `mod database`")?;
    Ok(fs::write(out.join("tenant_jobs.rs"), jobs)?)
}

/// Writes the Rust blocks of `unlock.md` to `unlock-1.rs`, `unlock-2.rs` and so on, and all its
/// SQL blocks to `unlock.sql`.
fn copy_blocks(page: &Path, out: &Path) -> io::Result<()> {
    let name = page.file_stem().unwrap_or_default().display();
    let text = fs::read_to_string(page)?;
    for (number, code) in (1..).zip(markdown::blocks(&text, "rust")) {
        fs::write(out.join(format!("{name}-{number}.rs")), code)?;
    }
    fs::write(
        out.join(format!("{name}.sql")),
        markdown::blocks(&text, "sql").concat(),
    )
}

/// Reads an example without its inner doc comments, which `include!` refuses.
fn example(path: &str) -> io::Result<String> {
    let path = format!("../../examples/{path}");
    println!("cargo::rerun-if-changed={path}");
    Ok(fs::read_to_string(path)?.replace("//!", "//"))
}
