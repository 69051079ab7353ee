//! Runs each topology in turn: starts its processes, injects the faults, and checks the final
//! state.

use std::collections::BTreeSet;
use std::io::Write;
use std::ops::Range;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

use distlock::LockManager;
use tokio::task::JoinSet;

use crate::backend::Backend;
use crate::check::{check, passes_with_stalls};
use crate::client::calls::KEYS;
use crate::client::charging::{finish, has_recover};
use crate::client::job::JOB;
use crate::client::ttl;
use crate::clients::Clients;
use crate::history::{What, read};
use crate::job_watch::JobWatcher;
use crate::loss::Stall;
use crate::plan::Plan;
use crate::report::{Report, Verdict};
use crate::scale::{self, MAX_SCALE, StallProbe, scaled, scaled_millis};
use crate::settings::{Settings, Topology};
use crate::timestamp::Timestamp;
use crate::world::World;
use crate::{inject, timeline, watch};

/// Extra time to allow for a few commands on a slow two-core machine.
const SLACK: Duration = Duration::from_secs(5);
/// The largest jump of a server's wall clock that a fault can cause.
const MAX_CLOCK_STEP: Duration = Duration::from_secs(5);
/// How long a server keeps the queue entries for waiting callers and for writers that are retrying.
const WAITER_EXPIRY: Duration = Duration::from_secs(20);
/// How long the clients keep running after the last fault. The check for leaked locks needs this
/// fault-free period. When all clients share their proxies, every fault affects every client, so
/// almost any lock leaked earlier in the run could be blamed on a fault.
const FAULT_FREE: Duration = Duration::from_secs(3);
/// The maximum factor by which a run is extended if its coverage is too low.
const MAX_LENGTH: u32 = 4;
/// How many charges are completed concurrently at the end of a run.
const FINISHERS: usize = 8;

pub(crate) async fn run(settings: &Settings) -> ExitCode {
    let seed = settings.seed.unwrap_or_else(|| fastrand::u64(..100_000));
    let topologies = settings.topologies();
    println!(
        "NOTE seed {seed}; topologies: {}, for {:.0} s each; tests/robustness/README.md explains these notes",
        topologies.len(),
        topologies[0].1.as_secs_f64()
    );
    let mut verdicts = Vec::new();
    for (topology, time) in topologies {
        let begin = Instant::now();
        let report = repeat_until_conclusive(settings, topology, seed, time).await;
        print_report(&report);
        verdicts.push(report.verdict(settings.plant));
        println!("  {:.0} s in all", begin.elapsed().as_secs_f64());
    }
    let worst = verdicts.into_iter().max().unwrap_or(Verdict::TooLittle);
    match (settings.plant, worst) {
        (Some(plant), Verdict::Good) => println!("the planted fault `{}` was found", plant.name()),
        (Some(plant), Verdict::Broken) => {
            println!("NOT FOUND: the planted fault `{}`", plant.name());
        }
        (None, Verdict::Good) => println!("all promises were kept"),
        (None, Verdict::Broken) => println!("NOT ALL PROMISES WERE KEPT; again with --seed {seed}"),
        (_, Verdict::TooSlow) => {
            println!("TOO SLOW even with the longest lease; again with --seed {seed}");
        }
        (_, Verdict::TooLittle) => {
            println!("TOO LITTLE HAPPENED to prove anything; try more --minutes");
        }
    }
    if worst == Verdict::Good {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs one topology. The run is repeated with a longer lease if the machine was too slow, or with
/// a longer duration if too little happened. It isn't repeated after a violation that no stall
/// explains, or if a planted bug wasn't detected.
async fn repeat_until_conclusive(
    settings: &Settings,
    topology: Topology,
    seed: u64,
    time: Duration,
) -> Report {
    scale::set(settings.time_scale.unwrap_or(topology.time_scale()));
    let mut length = 1;
    let mut repeats = 0;
    loop {
        let report = run_once(settings, topology, seed, time * length, repeats).await;
        let verdict = report.verdict(settings.plant);
        // Blame the machine for a shortage of calls only if it stalled for more than a tenth of the
        // run. A few short stalls wouldn't explain the shortage.
        let is_starved = report.stalled > scaled(time * length) / 10;
        let is_slow = verdict == Verdict::TooSlow || verdict == Verdict::TooLittle && is_starved;
        let next_scale = if is_slow {
            (2 * scale::get()).min(MAX_SCALE)
        } else {
            scale::get()
        };
        if next_scale == scale::get() {
            if verdict != Verdict::TooLittle || length == MAX_LENGTH {
                return report;
            }
            length *= 2;
        }
        print_report(&report);
        scale::set(next_scale);
        repeats += 1;
        println!(
            "NOTE {}: REPEAT {repeats}, with a lease of {:?} and for {:.0} s, because of {}",
            topology.name(),
            ttl(),
            scaled(time * length).as_secs_f64(),
            report.shortcomings().join(" and ")
        );
    }
}

/// Prints a report, followed by a timeline for each of the first three violations.
fn print_report(report: &Report) {
    println!("{report}");
    for violation in report.checked.violations.iter().take(3) {
        println!("{}", timeline::render(violation, &report.checked));
    }
}

/// Runs the test once on one topology. `repeat` is the number of earlier attempts.
async fn run_once(
    settings: &Settings,
    topology: Topology,
    seed: u64,
    time: Duration,
    repeat: u32,
) -> Report {
    let folder = tempfile::Builder::new()
        .prefix("distlock-robustness-")
        .tempdir()
        .expect("a folder");
    let folder = folder.path();
    std::fs::create_dir(folder.join("effects")).expect("a folder");
    let world = World::start(topology, folder, seed, !settings.no_clock_faults).await;
    let probe = StallProbe::start();
    let mut slow_writes = Vec::new();
    let mut ended = tokio::select! {
        // Boxed, because the future is large.
        ended = Box::pin(exercise(settings, &world, folder, seed, time)) => ended,
        () = measure_store(&world, &mut slow_writes) => unreachable!("nobody tells it to end"),
    };
    let machine = probe.finish();
    let stalled = machine.iter().map(|stall| stall.length()).sum();
    let stalls = Stall::merge([machine, slow_writes].concat());
    journal_effects(folder).expect("the effects can be read");
    let left = world.leftovers(WAITER_EXPIRY + ttl() + scaled(SLACK)).await;
    let left = (!left.is_empty()).then(|| format!("left on the servers: {}", left.join(", ")));
    ended.leftovers.extend(left);
    let read = |name: &str| std::fs::read_to_string(folder.join(name)).unwrap_or_default();
    let (journal, holders, stall_lines) = (read("journal"), read("holders"), lines_of(&stalls));
    let checked = check(&journal, &holders);
    let explain_violations =
        checked.passes() || passes_with_stalls(&journal, &holders, &stall_lines);
    let report = Report {
        topology,
        seed,
        acks: world.acks,
        has_clock_faults: world.has_clock_faults,
        faults: ended.faults,
        stalled,
        stalls_explain_failures: explain_violations && ended.is_in_time(&stalls),
        checked,
        requests: ended.requests,
        leftovers: ended.leftovers,
        timeouts: ended.timeouts,
    };
    if let Some(keep) = settings.keeps(report.has_no_failure()) {
        let violations = report.checked.violations.iter();
        let violations: Vec<_> = violations.map(|violation| &*violation.what).collect();
        let _ = std::fs::write(folder.join("violations"), violations.join("\n"));
        let _ = std::fs::write(folder.join("stalls"), stall_lines);
        copy(folder, &keep, &world, repeat);
        println!("what was written down is kept in {}", keep.display());
    }
    report
}

/// Monitors the store's servers, and appends their slow periods to `stalls`. Never returns.
async fn measure_store(world: &World, stalls: &mut Vec<Stall>) {
    if let Some(backend) = world.backend() {
        backend.measure_stalls(stalls).await;
    }
    std::future::pending::<()>().await;
}

/// The results of running the clients. The first four fields are documented on [`Report`].
struct Ended {
    faults: usize,
    requests: Option<u64>,
    leftovers: Vec<String>,
    timeouts: Vec<String>,
    /// The period that the test spent waiting for the end-of-run checks.
    waits: Range<Timestamp>,
}

impl Ended {
    /// Returns whether the end-of-run checks either finished in time, or only timed out because the
    /// machine stalled. The timeouts are many seconds long, so stalls are only blamed if they took
    /// up more than a third of the waiting time.
    fn is_in_time(&self, stalls: &[Stall]) -> bool {
        let Range { start, end } = self.waits;
        let stalled: Duration = stalls.iter().map(|stall| stall.within(start, end)).sum();
        self.timeouts.is_empty() || stalled > (end - start) / 3
    }
}

/// Runs the clients under faults, stops them, and waits for the expected final state.
async fn exercise(
    settings: &Settings,
    world: &World,
    folder: &Path,
    seed: u64,
    time: Duration,
) -> Ended {
    let mut plan = Plan::of(seed, world.topology, settings.clients, time);
    if settings.no_clock_faults {
        plan.remove_clock_faults();
    }
    let mut clients = Clients::start(
        world,
        settings.clients,
        seed,
        folder.to_owned(),
        settings.plant,
    )
    .await;
    let mut job = JobWatcher::new(world);
    let (faults, calm_since) = tokio::select! {
        made = make_faults(world, &mut clients, &plan, time) => made,
        () = world.record_offsets() => unreachable!("nobody tells it to end"),
        () = watch::watch(world) => unreachable!("nobody tells it to end"),
        () = job.watch() => unreachable!("nobody tells it to end"),
    };
    let start = Timestamp::now();
    let standstill = job.wait_for_progress(calm_since).await;
    // Keep polling the job's history while the clients stop. The job is still running, and shutdown
    // can take long enough for entries to drop out of the history before we read them.
    let (leftovers, mut timeouts) = tokio::select! {
        stopped = stop_clients(clients) => stopped,
        () = job.watch() => unreachable!("nobody tells it to end"),
    };
    job.finish().await;
    timeouts.extend(standstill);
    timeouts.extend(still_held(world).await);
    timeouts.extend(unfinished(world, folder).await);
    let waits = start..Timestamp::now();

    let requests = match world.backend() {
        Some(backend) => backend.requests().await,
        None => None,
    };
    Ended {
        faults,
        requests,
        leftovers,
        timeouts,
        waits,
    }
}

/// Injects the planned faults for `time`, and then lets the clients run for [`FAULT_FREE`]. Returns
/// the number of faults, and when the last one ended.
async fn make_faults(
    world: &World,
    clients: &mut Clients,
    plan: &Plan,
    time: Duration,
) -> (usize, SystemTime) {
    let until = Instant::now() + scaled(time);
    let (of_clients, of_servers) = tokio::join!(
        inject::break_clients(world, clients, &plan.of_clients, until),
        inject::break_servers(world, &plan.of_servers, until),
    );
    world.note("fault no more");
    let end = SystemTime::now();
    tokio::time::sleep(scaled(FAULT_FREE)).await;
    (of_clients + of_servers, end)
}

fn lines_of(stalls: &[Stall]) -> String {
    let line = |stall: &Stall| format!("{} - {}\n", stall.to, stall.line());
    stalls.iter().map(line).collect()
}

/// Stops all clients. Returns their reported errors and crashes, and their resource leaks.
async fn stop_clients(clients: Clients) -> (Vec<String>, Vec<String>) {
    for client in &clients.all {
        client.child.end_input();
    }
    let mut complaints = Vec::new();
    let mut leaks = Vec::new();
    for client in &clients.all {
        for (event, found) in [("complaints", &mut complaints), ("leaks", &mut leaks)] {
            let text = client.child.event(event).await;
            if !text.trim().is_empty() {
                found.push(format!("a client has {text}"));
            }
        }
        let ended = client.child.wait().await;
        if !ended.status.success() {
            complaints.push(format!("a client ended badly: {}", ended.output));
        }
    }
    (complaints, leaks)
}

/// Tries to acquire each lock from a new client after the last fault. Returns an error message for
/// each lock that isn't free in time.
async fn still_held(world: &World) -> Vec<String> {
    let locks = LockManager::builder()
        .url(world.login_url(&[]))
        .ttl(scaled_millis(3_000))
        .build()
        .await;
    let locks = match locks {
        Ok(locks) => locks,
        Err(why) => return vec![format!("nobody can connect any more: {why}")],
    };
    let timeout = ttl() + scaled(SLACK) + MAX_CLOCK_STEP;
    let mut held = Vec::new();
    let keys = ["x", "rw", "p"]
        .iter()
        .flat_map(|kind| (0..KEYS).map(move |key| format!("{kind}:{key}")));
    for key in keys.chain([JOB.to_owned()]) {
        match locks.lock(&key).wait(timeout).acquire().await {
            Ok(guard) => drop(guard.release().await),
            Err(why) => held.push(format!("`{key}` is not free: {why}")),
        }
    }
    locks.shutdown(SLACK).await;
    held
}

/// Retries each charge that uses `recover` until it completes. Only charges that a client attempted
/// during the run are included. Returns an error message for each charge that doesn't complete.
async fn unfinished(world: &World, folder: &Path) -> Vec<String> {
    let events = read(&std::fs::read_to_string(folder.join("journal")).unwrap_or_default());
    let number = |what: What| {
        if let What::Call(call) = what {
            call.strip_prefix("Charged ")?.parse().ok()
        } else {
            None
        }
    };
    let numbers: BTreeSet<u32> = events
        .into_iter()
        .filter_map(|event| number(event.what))
        .collect();
    let numbers: Vec<u32> = numbers
        .into_iter()
        .filter(|number| has_recover(*number))
        .collect();
    let locks = match LockManager::connect(world.login_url(&[])).await {
        Ok(locks) => locks,
        Err(why) => return vec![format!("nobody can connect any more: {why}")],
    };
    let mut failures = Vec::new();
    for numbers in numbers.chunks(FINISHERS) {
        let calls = numbers.iter().map(|&number| {
            let (locks, folder) = (locks.clone(), folder.to_owned());
            async move {
                finish(
                    &locks,
                    &folder,
                    number,
                    WAITER_EXPIRY + MAX_CLOCK_STEP + scaled(SLACK),
                )
                .await
            }
        });
        failures.extend(
            calls
                .collect::<JoinSet<_>>()
                .join_all()
                .await
                .into_iter()
                .filter_map(Result::err),
        );
        // Stop early, because each failure takes a long time.
        if !failures.is_empty() {
            break;
        }
    }
    locks.shutdown(SLACK).await;
    failures
}

/// Appends the recorded side effects of all at-most-once calls to the journal.
fn journal_effects(folder: &Path) -> std::io::Result<()> {
    let mut journal = std::fs::OpenOptions::new()
        .append(true)
        .open(folder.join("journal"))?;
    for file in std::fs::read_dir(folder.join("effects"))? {
        journal.write_all(&std::fs::read(file?.path())?)?;
    }
    Ok(())
}

/// Copies the journal and the logs. Each repeat of a run uses its own file names, so that it
/// doesn't overwrite the logs that show why the run was repeated.
fn copy(from: &Path, to: &Path, world: &World, repeat: u32) {
    let _ = std::fs::create_dir_all(to);
    let to = |name: &str| to.join(format!("{}-{repeat}-{name}", world.topology.name()));
    for name in ["journal", "holders", "stalls", "violations"] {
        let _ = std::fs::copy(from.join(name), to(name));
    }
    for server in world.servers() {
        let _ = std::fs::write(to(&format!("server-{}", server.announced())), server.log());
    }
    for (number, log) in world
        .backend()
        .map_or_default(Backend::logs)
        .iter()
        .enumerate()
    {
        let _ = std::fs::write(to(&format!("server-{number}")), log);
    }
    for sentinel in world.sentinels() {
        let _ = std::fs::write(
            to(&format!("sentinel-{}", sentinel.address())),
            sentinel.log(),
        );
    }
}
