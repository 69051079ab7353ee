//! The program behind `cargo xtask compare`, which measures distlock against hand-written code and
//! other lock libraries. `benches/README.md` describes the workloads.
//!
//! Each lock that we measure is called a contender. It runs in its own process, with fresh servers
//! for each workload. A workload is measured in several rounds, and each round runs every contender
//! once. Speeds are compared within a round, so that a change in the machine's load affects all
//! contenders equally.

mod options;
mod lineup;
mod contender;
mod workloads;
mod resilience;
mod rounds;
mod child;
mod database;
mod cores;
mod cpu;
mod forwarder;
mod party;
mod peers;
mod statistics;
mod report;
mod second_baseline;
mod machine;

use std::process::ExitCode;

use self::contender::Contender;
use self::options::Options;
use self::report::Section;

/// An error that stops the whole run, or the measurement of one contender.
type Failure = Box<dyn std::error::Error>;

/// The directory for the reports, which `docs/benchmarks.md` summarizes.
const REPORTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/benchmarks");

/// The report's introduction, which applies to all of its tables.
const ABOUT: &str = "\
A speed of 1 is that of hand-written code on the same store, and 2 is twice as fast. On Redis, that code sends `SET NX PX`, and then a \
script that frees the lock. On PostgreSQL, it inserts a row, and then deletes it. It renews only in the tables of held locks. \
For a hot key on PostgreSQL, it uses advisory locks instead. \
Readers, writers and permits, \
and idempotent calls on PostgreSQL, are compared with a plain lock, which does less.

Unless a table says otherwise, the locked function does nothing, so you see the time of the lock alone. The bold figure is the speed. It is \
the median of rounds in which all took turns, with the quartiles in parentheses. Of all other figures, less is better. `µs a call` \
is the time of a round divided by its calls, `p99` the latency of a call, and `MB` the peak resident memory of the client.

Every client uses Tokio's default runtime, with a thread for each of its cores. It has a log subscriber at `info` unless \
stated, and makes its calls in a span. The client and the servers share all cores, except in the cases marked `own core`. There, \
Redis has one core to itself, and the client has the others. For Redis, the hand-written code uses one \
`MultiplexedConnection`. For free locks on one server, it is measured with and without `TCP_NODELAY`, and each case shows the faster \
setting. The progress messages say which one that was.";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();

    // The benchmark starts copies of itself as child processes. If this is such a child, run the
    // contender or the resilience case that the arguments name.
    if let [role, name, urls @ ..] = arguments.as_slice()
        && role == contender::ROLE
        && let Some(contender) = Contender::all().find(|known| known.name == name)
    {
        if contender.has_subscriber {
            install_subscriber();
        }
        (contender.serve)(urls);
    }

    let outcome = match arguments.as_slice() {
        [role, case @ ..] if role == resilience::ROLE => resilience::play(case),
        _ => run_selected(&arguments),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("compare: {why}");
            ExitCode::FAILURE
        }
    }
}

fn run_selected(arguments: &[String]) -> Result<(), Failure> {
    let scenarios: Vec<_> = resilience::scenarios().map(|it| it.name).collect();
    let Some(options) = Options::parse(arguments, &scenarios)? else {
        println!("{}", options::HELP);
        return Ok(());
    };

    run(&options)?;
    resilience::run(&options)
}

/// Installs a typical production log subscriber (`fmt` at `info` level).
fn install_subscriber() {
    let subscriber = tracing_subscriber::fmt().with_env_filter("info");
    // Discard the log, because the parent process reads our replies from standard output.
    subscriber.with_writer(std::io::sink).init();
}

fn run(options: &Options) -> Result<(), Failure> {
    if let Some(program) = options.against.clone() {
        lineup::add_build(program.leak());
    }

    let mut sections = Vec::new();
    for workload in options.workloads() {
        eprintln!("{} ..", workload.name());
        sections.push(workload.run(options.quick));
    }
    if sections.is_empty() {
        return Ok(());
    }
    let command = if options.quick {
        "cargo xtask compare --quick"
    } else {
        "cargo xtask compare"
    };
    let mut tables: Vec<_> = sections.iter().map(Section::to_markdown).collect();
    tables.extend(sections.iter().filter_map(second_baseline::to_markdown));
    let page = format!(
        "# Comparison with other locks\n\n## Method\n\n{ABOUT}\n\n`{command}` wrote this page:\n\n{}\n\n{}",
        machine::description(),
        tables.join("\n")
    );
    print!("{page}");
    if let Some(why) = sections.iter().find_map(Section::failure) {
        return Err(why.into());
    }
    if options.writes() {
        write_report("comparison.md", &page)?;
    }
    Ok(())
}

fn write_report(file: &str, text: &str) -> Result<(), Failure> {
    std::fs::create_dir_all(REPORTS)?;
    std::fs::write(format!("{REPORTS}/{file}"), text)?;
    eprintln!("written: target/benchmarks/{file}");
    Ok(())
}
