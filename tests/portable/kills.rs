//! Kills worker processes at random moments while they are acquiring a lock and saving results.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::UNIX_EPOCH;

use super::*;

/// The environment variable that makes this program run as a worker. Its value is the worker's name
/// and the store's URL, separated by a space.
const WORKER: &str = "PORTABLE_WORKER";

/// A period during which a process held the lock.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Term {
    fencing_token: u128,
    from: u128,
    until: u128,
}

#[test]
fn on_files() {
    if let Ok(worker) = std::env::var(WORKER) {
        return work(&worker);
    }
    let (_folder, url) = folder();
    a_kill_at_any_moment_loses_nothing(&url);
}

#[test]
#[ignore = "needs a Redis"]
fn killing_processes_never_loses_a_result_or_breaks_mutual_exclusion_on_redis() {
    a_kill_at_any_moment_loses_nothing(&redis());
}

/// Kills workers at random moments, and checks that no result is lost and that no two workers held
/// the lock at once. `PORTABLE_KILLS` sets the number of workers.
fn a_kill_at_any_moment_loses_nothing(url: &str) {
    let kills = std::env::var("PORTABLE_KILLS").map_or(30, |kills| kills.parse().unwrap());
    let lane = |lane: u64| {
        let mut random = fastrand::Rng::with_seed(lane);
        let terms = (lane..kills).step_by(3).flat_map(|name| {
            let output = kill_a_worker(name, url, Duration::from_micros(random.u64(..30_000)));
            check_results(name, url, lines(&output, "paid ").count());
            lines(&output, "term ").map(parse_term).collect::<Vec<_>>()
        });
        terms.collect::<Vec<_>>()
    };
    let mut terms: Vec<_> = std::thread::scope(|scope| {
        let lanes = [0, 1, 2].map(|number| scope.spawn(move || lane(number)));
        lanes
            .into_iter()
            .flat_map(|lane| lane.join().unwrap())
            .collect()
    });
    terms.sort();
    assert!(terms.len() > 1, "nobody got the lock");
    for pair in terms.windows(2) {
        assert!(
            pair[0].fencing_token < pair[1].fencing_token && pair[0].until <= pair[1].from,
            "an overlap, or a falling token: {pair:?}"
        );
    }
    println!("{kills} kills, {} terms", terms.len());
}

/// Starts a worker, and kills it `delay` after its first result. Returns its output.
fn kill_a_worker(name: u64, url: &str, delay: Duration) -> Vec<String> {
    let mut worker = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "kills::on_files", "--nocapture", "--quiet"])
        .env(WORKER, format!("{name} {url}"))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut output, mut is_killed) = (Vec::new(), false);
    for line in BufReader::new(worker.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        if line.starts_with("paid ") && !std::mem::replace(&mut is_killed, true) {
            std::thread::sleep(delay);
            worker.kill().unwrap();
        }
        output.push(line);
    }
    worker.wait().unwrap();
    assert!(
        is_killed && !output.concat().contains("FAILED"),
        "{output:?}"
    );
    output
}

/// Returns the rest of each complete line that begins with `event`.
fn lines<'a>(output: &'a [String], event: &'a str) -> impl Iterator<Item = &'a str> {
    output
        .iter()
        .filter_map(move |line| line.strip_prefix(event)?.strip_suffix(" ."))
}

fn parse_term(line: &str) -> Term {
    let numbers: Vec<_> = line.split(' ').map(|text| text.parse().unwrap()).collect();
    Term {
        fencing_token: numbers[0],
        from: numbers[1],
        until: numbers[2],
    }
}

/// Checks that every result that the worker reported was saved, and that the record it was writing
/// when it was killed is still readable.
#[tokio::main(flavor = "current_thread")]
async fn check_results(name: u64, url: &str, paid: usize) {
    let locks = connect(url).await;
    for number in (0..).take(paid) {
        let found = pay(&locks, &format!("{name}:{number}"), u64::MAX).await;
        assert_eq!(found.unwrap(), number, "a lost result");
    }
    locks.status(format!("{name}:{paid}")).await.unwrap();
}

/// Repeatedly acquires a contended lock and saves results, until the process is killed.
#[tokio::main(flavor = "current_thread")]
async fn work(worker: &str) {
    let (name, url) = worker.split_once(' ').unwrap();
    let locks = connect(url).await;
    let micros = || UNIX_EPOCH.elapsed().unwrap().as_micros();
    for number in 0.. {
        let request = locks.lock("shared").ttl(Duration::from_millis(100));
        match request.fencing_token(true).acquire().await {
            Ok(guard) => {
                let from = micros();
                // Hold the lock for a while. Otherwise two holders would rarely overlap, even if
                // the lock were broken.
                tokio::time::sleep(Duration::from_millis(5)).await;
                // Read the clock before the lease's remaining time, so that a pause between the two
                // reads can only shorten the reported period.
                let (until, remaining) = (micros(), guard.lease().remaining());
                let until = micros().min(until + remaining.as_micros());
                if !remaining.is_zero() {
                    let token = guard.lease().fencing_token().unwrap();
                    println!("term {token} {from} {until} .");
                }
                drop(guard.release().await);
            }
            Err(error) => assert!(error.is_busy() || error.is_transient(), "{error}"),
        }
        pay(&locks, &format!("{name}:{number}"), number)
            .await
            .unwrap();
        println!("paid {number} .");
    }
}
