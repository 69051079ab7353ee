//! Scheduled jobs between processes, and `min_hold`.

use std::path::Path;
use std::time::UNIX_EPOCH;

use distlock::{Schedule, scheduled};
use harness::process::{Child, emit};

use super::*;
use crate::context::connect_to;

tests![
    three_replicas_run_each_due_time_once(Url),
    a_failed_run_is_recorded,
    jobs_are_listed,
    min_hold_keeps_others_out
];

const SECOND: Duration = Duration::from_secs(1);

/// The name of the file that makes one run hang. That run deletes the file.
const HANG: &str = "hang";

/// How often a fault is repeated until it leads to a takeover.
const MAX_REPEATS: u32 = 5;

fn has_jobs(cx: &Context) -> bool {
    cx.fixture
        .address("")
        .is_none_or(|(url, _)| !url.starts_with("redlock"))
}

/// One is killed during a run, and one is shut down during a run.
async fn three_replicas_run_each_due_time_once(cx: &Context) {
    if !has_jobs(cx) {
        let refused = cx
            .locks
            .lock("job")
            .schedule(Schedule::every(SECOND), |_| pending::<Result<(), String>>())
            .await;
        return assert!(
            refused
                .unwrap_err()
                .to_string()
                .contains("has to save the outcome")
        );
    }
    let (url, prefix) = cx.fixture.address(&cx.namespace).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let arguments = [
        url.as_str(),
        prefix.as_deref().unwrap_or_default(),
        folder.path().to_str().unwrap(),
    ];
    let mut replicas = join_all((0..3).map(|_| Child::spawn("replica", &arguments))).await;
    for fault in [Child::kill, Child::end_input] {
        // On a slow machine, a replica may lag by a period, and miss the interrupted due time. Its
        // later run then rules out the takeover. The simulation tests the exact times.
        let mut repeats = 0;
        while !is_taken_over(&replicas, folder.path(), fault).await {
            repeats += 1;
            assert!(repeats <= MAX_REPEATS, "no run is taken over");
            println!(
                "NOTE jobs: REPEAT {repeats}, because a later due time ran before the takeover"
            );
            replicas.push(Child::spawn("replica", &arguments).await);
        }
    }
    let all = |event| all_events(&replicas, event);
    replicas.iter().for_each(Child::end_input);
    join_all(replicas.iter().map(Child::wait)).await;
    let mut ends = all("@ends");
    ends.sort_unstable();
    assert!(
        ends.windows(2).all(|pair| pair[0].0 < pair[1].0),
        "a due time ran twice: {ends:?}"
    );
    for (due, end) in ends {
        let start = all("@starts")
            .into_iter()
            .filter(|run| run.0 == due)
            .map(|run| run.1)
            .max()
            .unwrap();
        let is_apart = |(_, other): &(u128, u128)| *other <= start || *other >= end;
        assert!(
            due % 2 == 0 && start >= due * 1_000_000 && all("@starts").iter().all(is_apart),
            "at {due}"
        );
    }
}

/// Lets two runs end, and applies `fault` to the replica of the next run. Returns whether another
/// replica finishes that due time before a later one.
async fn is_taken_over(replicas: &[Child], folder: &Path, fault: fn(&Child)) -> bool {
    let ends = || all_events(replicas, "@ends");
    let before = ends().len();
    until("two runs", async || ends().len() >= before + 2).await;
    let earlier = all_events(replicas, "@hangs");
    let hanging = || {
        replicas.iter().find_map(|replica| {
            let run = events(replica, "@hangs").pop()?;
            (!earlier.contains(&run)).then_some((replica, run.0))
        })
    };
    std::fs::write(folder.join(HANG), "").unwrap();
    until("a run that hangs", async || hanging().is_some()).await;
    let (victim, due) = hanging().unwrap();
    fault(victim);
    victim.wait().await;
    until("the next run", async || {
        ends().iter().any(|run| run.0 >= due)
    })
    .await;
    ends().iter().any(|run| run.0 == due)
}

fn all_events(replicas: &[Child], event: &str) -> Vec<(u128, u128)> {
    replicas
        .iter()
        .flat_map(|replica| events(replica, event))
        .collect()
}

/// The due times of an event in seconds, each with the event's time in microseconds.
fn events(replica: &Child, event: &str) -> Vec<(u128, u128)> {
    let numbers = |line: &str| {
        let (due, time) = line.strip_prefix(event)?.trim().split_once(' ')?;
        due.parse().ok().zip(time.parse().ok())
    };
    replica.output().lines().filter_map(numbers).collect()
}

/// The role of a child process. It shuts down when its input ends.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn replica(arguments: &[String]) {
    #[scheduled(key = "job", every = "2s", ttl = "8s", due = due, manager = locks)]
    async fn job(locks: &LockManager, folder: &Path) {
        let due = due.duration_since(UNIX_EPOCH).unwrap().as_secs();
        let note = |event| {
            emit(
                event,
                format!("{due} {}", UNIX_EPOCH.elapsed().unwrap().as_micros()),
            );
        };
        note("starts");
        if std::fs::remove_file(folder.join(HANG)).is_ok() {
            note("hangs");
            pending::<()>().await;
        }
        // This is the work.
        sleep(SECOND / 5).await;
        note("ends");
    }
    let [url, prefix, folder] = arguments else {
        panic!("{arguments:?}")
    };
    let prefix = Some(prefix.as_str()).filter(|prefix| !prefix.is_empty());
    let locks = connect_to(url, prefix)
        .command_timeout(LONG)
        .build()
        .await
        .unwrap();
    let shutdown = async {
        tokio::task::spawn_blocking(|| std::io::stdin().lines().count())
            .await
            .unwrap();
        locks.shutdown(SECOND).await;
    };
    tokio::join!(job(&locks, Path::new(folder)), shutdown);
}

async fn a_failed_run_is_recorded(cx: &Context) {
    if !has_jobs(cx) {
        return assert_eq!(cx.locks.job_status("job").await.unwrap(), None);
    }
    let job = cx
        .locks
        .lock("job")
        .schedule(Schedule::every(SECOND), |_| async {
            Err("x".repeat(2_000_000))
        });
    let has_failed = async || {
        let status = cx.other.job_status("job").await.ok().flatten();
        status.is_some_and(|status| {
            status.last_error == Some("x".repeat(500)) && status.schedule == "every 1s"
        })
    };
    let (ended, ()) = tokio::join!(
        job,
        until("a failed run", has_failed).then(|()| cx.locks.shutdown(LONG))
    );
    ended.unwrap();
}

async fn jobs_are_listed(cx: &Context) {
    if !has_jobs(cx) {
        return assert!(cx.locks.jobs("").await.is_err());
    }
    let yearly = Schedule::every(365 * 86_400 * SECOND);
    let long = format!("report:{}", "ä".repeat(200));
    let keys = ["other", "report:a/b", &long];
    let jobs = join_all(keys.map(|key| {
        cx.locks
            .lock(key)
            .schedule(yearly.clone(), |_| async { Err("none") })
    }));
    let check = async {
        until("all jobs", async || {
            cx.other.jobs("").await.unwrap().len() == keys.len()
        })
        .await;
        let listed = cx.other.jobs("report:").await.unwrap();
        assert_eq!(
            listed.iter().map(|job| &job.key).collect::<Vec<_>>(),
            keys[1..]
        );
        assert_eq!(
            listed[0].next_due,
            yearly.next_due(std::time::SystemTime::now())
        );
        cx.locks.shutdown(LONG).await;
    };
    tokio::join!(jobs, check);
}

async fn min_hold_keeps_others_out(cx: &Context) {
    #[distributed_lock(key = "k", min_hold = "2s")]
    async fn remind() -> Result<(), LockError> {
        Ok(())
    }
    let begin = Instant::now();
    remind().await.unwrap();
    under(cx.other.lock("k").wait(LONG), yield_now()).await;
    assert!(begin.elapsed() >= 2 * SECOND);
}
