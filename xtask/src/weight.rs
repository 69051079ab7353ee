//! Measures how much distlock adds to a service's compile time and binary size, and checks that the
//! runtime crate stays within its code size budget.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};

use crate::command::{BUILD_DIR, ROOT, TARGET, command, quietly, succeed};
use crate::run::Run;

/// The budget for the number of LLVM IR lines that the runtime crate generates with its default
/// features. The count depends only on the source, the lock file and the compiler.
const BUDGET: usize = 1_669_924;

/// These flags emit the same IR that a release build passes to LLVM, including code that is
/// duplicated across codegen units. The last two flags skip LLVM's optimization and code
/// generation, which would take minutes.
const IR_FLAGS: &str = "--emit=llvm-ir -Copt-level=3 -Ccodegen-units=16 -Cdebuginfo=0 \
    -Cdebug-assertions=off -Cno-prepopulate-passes -Clinker-plugin-lto";

/// For each lock library: its name, the Cargo features that add it to the test service, and the
/// name prefix of its crates.
const LOCKS: [[&str; 3]; 3] = [
    ["rslock", "rslock", "rslock"],
    ["distlock", "distlock,defaults", "distlock"],
    [
        "distlock with `postgres`",
        "distlock,defaults,postgres",
        "distlock",
    ],
];

/// The profile that the manual recommends for a smaller binary.
const SMALL_PROFILE: &[&str] = &[
    "--config=profile.release.package.distlock-runtime.codegen-units=1",
    "--config=profile.release.package.distlock-runtime.opt-level='s'",
];

/// All combinations of the two settings that reduce the binary size. Each entry has a name, a
/// feature list and additional Cargo options.
const SIZE_SETTINGS: [(&str, &str, &[&str]); 4] = [
    ("Neither", "distlock,defaults", &[]),
    ("The profile", "distlock,defaults", SMALL_PROFILE),
    ("No default features", "distlock", &[]),
    ("Both", "distlock", SMALL_PROFILE),
];

/// Fails if the runtime's IR exceeds its budget by more than 10%.
pub(crate) fn check_budget(run: &Run) {
    run.step("weight", "cargo xtask test weight", || {
        let lines = lines_of_ir()?;
        println!("NOTE {lines} lines of LLVM IR, with a budget of {BUDGET}");

        if lines > BUDGET + BUDGET / 10 {
            return Err("the runtime exceeds its budget by more than a tenth; find the new generic \
                code with `cargo llvm-lines`, and erase its types with `base/erased.rs`; if the code \
                is needed, raise `BUDGET` in xtask/src/weight.rs"
                .to_owned());
        }
        Ok(())
    });
}

fn lines_of_ir() -> Result<usize, String> {
    let builds = std::env::var_os(BUILD_DIR).unwrap_or_else(|| TARGET.into());
    let folder = Path::new(&builds).join("llvm-ir");
    let cargo = |line: &str| {
        quietly(
            command(line)
                .env_remove(BUILD_DIR)
                .env("CARGO_TARGET_DIR", &folder),
        )
    };

    cargo("cargo clean -p distlock-runtime -p distlock-duration")?;
    cargo(&format!(
        "CARGO_INCREMENTAL=0 cargo rustc -p distlock-runtime -F file,idempotent -- {IR_FLAGS}"
    ))?;

    match take_ir(&folder.join("debug/build/distlock-runtime")) {
        Ok(0) => Err("the compiler has written no IR".to_owned()),
        counted => counted.map_err(|why| format!("{}: {why}", folder.display())),
    }
}

/// Counts the instructions in the IR files in and below a folder, and then deletes the files because
/// they are large.
fn take_ir(folder: &Path) -> io::Result<usize> {
    let mut instructions = 0;
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            instructions += take_ir(&path)?;
        }
        if path.extension().is_none_or(|extension| extension != "ll") {
            continue;
        }

        // An instruction is indented by two spaces, and its continuation lines by more.
        for line in BufReader::new(File::open(&path)?).lines() {
            let line = line?;
            instructions += usize::from(line.starts_with("  ") && !line.starts_with("   "));
        }
        fs::remove_file(path)?;
    }
    Ok(instructions)
}

/// Builds the service in `benches/weight` with each lock library, and prints how much the library
/// adds to its binary size and compile time.
pub(crate) fn compare() -> Result<(), String> {
    // Delete the build folder, or Cargo would reuse the crates whose compile time we want to
    // measure.
    let _ = fs::remove_dir_all(service_folder());

    println!("| Profile | Lock | MB added, stripped | Its own crates, s | Times Tokio's |");
    println!("|---|---|--:|--:|--:|");
    for (profile, output) in [("release", "release"), ("dev", "debug")] {
        let plain = build_service(profile, output, "", &[])?;
        let tokio = plain.seconds_of(|package| package == "tokio");

        for [name, features, prefix] in LOCKS {
            let build = build_service(profile, output, features, &[])?;
            let added = build.megabytes - plain.megabytes;
            let seconds = build.seconds_of(|package| package.starts_with(prefix));
            println!(
                "| {profile} | {name} | {added:.2} | {seconds:.0} | {:.1} |",
                seconds / tokio
            );
        }
        println!(
            "| {profile} | the service itself, and Tokio | {:.2} | {tokio:.0} | 1 |",
            plain.megabytes
        );
    }
    Ok(())
}

/// Prints the binary size and compile time that distlock adds to a release build, for each entry in
/// [`SIZE_SETTINGS`].
pub(crate) fn compare_settings() -> Result<(), String> {
    // Delete the build folder, or Cargo would reuse the crates whose compile time we want to
    // measure.
    let _ = fs::remove_dir_all(service_folder());
    let plain = build_service("release", "release", "", &[])?;

    println!("| Settings | MB added, stripped | distlock's crates, s |");
    println!("|---|--:|--:|");
    for (name, features, options) in SIZE_SETTINGS {
        let build = build_service("release", "release", features, options)?;
        let added = build.megabytes - plain.megabytes;
        let seconds = build.seconds_of(|package| package.starts_with("distlock"));
        println!("| {name} | {added:.2} | {seconds:.0} |");
    }
    Ok(())
}

/// The measurements of one build of the service.
struct Build {
    megabytes: f64,
    /// The output of `benches/weight/time-rustc`.
    times: String,
}

impl Build {
    /// Returns the total CPU time spent compiling the selected packages.
    fn seconds_of(&self, is_wanted: impl Fn(&str) -> bool) -> f64 {
        let lines = self.times.lines().filter_map(|line| line.split_once(' '));
        lines
            .filter(|(package, _)| is_wanted(package))
            .flat_map(|(_, seconds)| seconds.split(' ').flat_map(str::parse::<f64>))
            .sum()
    }
}

/// Builds the service with the given Cargo `profile`. `output` is the name of that profile's output
/// folder.
fn build_service(
    profile: &str,
    output: &str,
    features: &str,
    options: &[&str],
) -> Result<Build, String> {
    let (source, folder) = (Path::new(ROOT).join("benches/weight"), service_folder());
    let times = folder.join("times");
    let failed = |why| format!("{}: {why}", folder.display());
    fs::create_dir_all(&folder).map_err(failed)?;
    fs::write(&times, "").map_err(failed)?;

    // Leave incremental compilation off, because Cargo doesn't use it for crates.io dependencies.
    let cargo = |arguments: &str| {
        let mut cargo = command(&format!("cargo {arguments} --quiet --profile {profile}"));
        cargo.args(options);
        cargo.current_dir(&source).env("CARGO_TARGET_DIR", &folder);
        cargo
            .env_remove(BUILD_DIR)
            .env_remove("CARGO_PROFILE_DEV_DEBUG");
        cargo.env("RUSTC_WRAPPER", source.join("time-rustc"));
        succeed(cargo.env("RUSTC_TIMES", &times))
    };
    cargo("clean -p distlock-macros -p distlock-duration")?;
    cargo(&format!("build --features={features}"))?;

    let stripped = folder.join("stripped");
    let built = folder.join(output).join("service");
    succeed(command("strip -o").args([&stripped, &built]))?;

    let bytes = fs::metadata(stripped).map_err(failed)?.len();
    Ok(Build {
        megabytes: f64::from(u32::try_from(bytes).map_err(|why| why.to_string())?) / 1e6,
        times: fs::read_to_string(times).map_err(failed)?,
    })
}

fn service_folder() -> PathBuf {
    Path::new(TARGET).join("weight")
}
