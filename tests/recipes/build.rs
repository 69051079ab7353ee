//! Copies the code from the manual's recipes and from four examples into `OUT_DIR`, so that the
//! tests can `include!` it.

mod markdown;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(env::var("OUT_DIR")?);

    // Clear old output, or a test could keep including a block that was removed from its page.
    fs::remove_dir_all(&out)?;
    fs::create_dir(&out)?;

    for (_, page) in pages("recipes")? {
        for (anchor, section) in markdown::sections(&page) {
            copy_blocks(&anchor, section, &out)?;
        }
    }
    for (name, page) in [pages("concepts")?, pages("start")?].concat() {
        copy_blocks(&name, &page, &out)?;
    }

    fs::write(out.join("fenced_writes.rs"), example("fenced_writes.rs")?)?;

    // The tests replace the `shop`, `provider` and `database` modules with fakes.
    let service = example("service/src/main.rs")?.replace("mod shop;", "use crate::shop;");
    fs::write(out.join("service.rs"), service)?;
    let consumer = example("queue_consumer/src/main.rs")?.replace("mod provider;", "");
    let queue = format!(
        "mod queue {{\n{}}}",
        example("queue_consumer/src/queue.rs")?
    );
    let consumer = consumer.replace("mod queue;", &queue);
    fs::write(out.join("queue_consumer.rs"), consumer)?;
    let jobs = example("tenant_jobs.rs")?;
    let (jobs, _) = jobs.split_once("mod database").ok_or("no `mod database`")?;
    Ok(fs::write(out.join("tenant_jobs.rs"), jobs)?)
}

/// Returns the file name (without `.md`) and the text of each page in a folder of the manual.
fn pages(folder: &str) -> io::Result<Vec<(String, String)>> {
    let folder = format!("../../docs/{folder}");
    println!("cargo::rerun-if-changed={folder}");

    let mut pages = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "md") {
            let stem = path.file_stem().unwrap_or_default().display().to_string();
            pages.push((stem, fs::read_to_string(path)?));
        }
    }
    Ok(pages)
}

/// Writes the Rust blocks of `text` to `<name>-1.rs`, `<name>-2.rs` and so on, and all its SQL
/// blocks to `<name>.sql`.
fn copy_blocks(name: &str, text: &str, out: &Path) -> Result<(), Box<dyn Error>> {
    let tables = out.join(format!("{name}.sql"));
    if tables.exists() {
        return Err(format!("two recipes or pages are named `{name}`, so rename one").into());
    }
    for (number, code) in (1..).zip(markdown::blocks(text, "rust")) {
        fs::write(out.join(format!("{name}-{number}.rs")), code)?;
    }
    Ok(fs::write(tables, markdown::blocks(text, "sql").concat())?)
}

/// Reads an example and turns its inner doc comments into plain comments, because `include!`
/// rejects inner doc comments.
fn example(path: &str) -> io::Result<String> {
    let path = format!("../../examples/{path}");
    println!("cargo::rerun-if-changed={path}");
    Ok(fs::read_to_string(path)?.replace("//!", "//"))
}
