//! Tests scheduled jobs across processes, and the `min_hold` option. A *replica* is one instance of
//! the service that runs the job.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::UNIX_EPOCH;

use distlock::{JobOutcome, JobRun, JobRunStatus, Schedule, scheduled};
use harness::process::{Child, emit};

use super::*;
use crate::context::connect_to;

tests![
    three_replicas_complete_each_scheduled_run_once(Url, Clock),
    a_failed_run_is_recorded,
    idle_jobs_send_only_one_request_per_second_in_total,
    a_job_can_be_triggered_and_paused_from_another_process,
    jobs_are_listed,
    removing_a_running_job_lets_the_run_finish_and_leaves_no_status_behind,
    min_hold_keeps_the_lock_held_after_the_function_returns,
    shutdown_does_not_release_a_lock_before_min_hold_has_passed,
    the_lock_of_a_dead_process_expires_soon_after_min_hold,
    the_permit_of_a_dead_process_expires_soon_after_min_hold(Shared)
];

const SECOND: Duration = Duration::from_secs(1);

/// The name of a flag file. The next run that finds this file deletes it and then hangs.
const HANG: &str = "hang";

fn has_jobs(cx: &Context) -> bool {
    cx.fixture
        .address("")
        .is_none_or(|(url, _)| !url.starts_with("redlock"))
}

async fn removing_a_running_job_lets_the_run_finish_and_leaves_no_status_behind(cx: &Context) {
    if !has_jobs(cx) {
        return assert!(!cx.locks.stop_job("job").await);
    }

    let (starts, ends) = (&AtomicU32::new(0), &AtomicU32::new(0));
    let may_end = &tokio::sync::Notify::new();
    let work = |_| async move {
        starts.fetch_add(1, Ordering::Relaxed);
        may_end.notified().await;
        ends.fetch_add(1, Ordering::Relaxed);
        Ok::<_, String>(())
    };
    let replicas = [&cx.locks, &cx.other];
    let jobs = replicas.map(|locks| {
        locks
            .lock("job")
            .schedule(Schedule::every(2 * SECOND), work)
    });

    let remove = async {
        until("a run", async || starts.load(Ordering::Relaxed) > 0).await;
        for locks in replicas {
            assert!(locks.stop_job("job").await);
            locks.remove_job("job").await.unwrap();
        }
        may_end.notify_one();
    };
    let (ended, ()) = tokio::join!(join_all(jobs), remove);

    assert!(ended.iter().all(Result::is_ok), "{ended:?}");
    assert_eq!([starts, ends].map(|it| it.load(Ordering::Relaxed)), [1, 1]);
    assert_eq!(cx.locks.job_status("job").await.unwrap(), None);
}

/// One replica is killed during a run, and another is shut down during a run.
async fn three_replicas_complete_each_scheduled_run_once(cx: &Context) {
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
    let replicas = join_all((0..3).map(|_| Child::spawn("replica", &arguments))).await;
    for fault in [Child::kill, Child::end_input] {
        take_over(&replicas, folder.path(), fault).await;
    }
    let all = |event| all_events(&replicas, event);
    replicas.iter().for_each(Child::end_input);
    join_all(replicas.iter().map(Child::wait)).await;
    let [starts, ends] = ["@starts", "@ends"].map(|event| {
        let mut events = all(event);
        events.sort_unstable_by_key(|(_, time)| *time);
        events
    });
    assert!(
        starts.is_sorted(),
        "a due time ran after a later one: {starts:?}"
    );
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

/// Waits for two runs to finish, then applies `fault` to the replica that starts the next run.
/// Asserts that another replica completes the interrupted run before any later one.
async fn take_over(replicas: &[Child], folder: &Path, fault: fn(&Child)) {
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
    assert!(
        ends().iter().any(|run| run.0 == due),
        "nobody has taken over {due}"
    );
}

fn all_events(replicas: &[Child], event: &str) -> Vec<(u128, u128)> {
    replicas
        .iter()
        .flat_map(|replica| events(replica, event))
        .collect()
}

/// Returns a `(due, time)` pair for each time that the replica logged `event`. `due` is the run's
/// scheduled time in seconds, and `time` is the event's timestamp in microseconds.
fn events(replica: &Child, event: &str) -> Vec<(u128, u128)> {
    let numbers = |line: &str| {
        let (due, time) = line.strip_prefix(event)?.trim().split_once(' ')?;
        due.parse().ok().zip(time.parse().ok())
    };
    replica.output().lines().filter_map(numbers).collect()
}

/// The entry point of a replica child process. It shuts down when its stdin is closed.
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
        // Simulate some work.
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

/// Starts a yearly job, and returns a counter of how many times it has run.
fn yearly_job(locks: &LockManager, key: &str) -> Arc<AtomicU32> {
    let runs = Arc::new(AtomicU32::new(0));
    let counted = runs.clone();
    let work = move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        async { Ok::<_, LockError>(()) }
    };
    let yearly = Schedule::every(365 * 86_400 * SECOND);
    tokio::spawn(locks.lock(key).ttl(LONG).schedule(yearly, work));
    runs
}

async fn idle_jobs_send_only_one_request_per_second_in_total(cx: &Context) {
    if !has_jobs(cx) {
        return;
    }
    let (locks, spy) = cx.spied().await;
    for number in 0..10 {
        yearly_job(&locks, &format!("job:{number}"));
    }
    until("all jobs", async || {
        cx.other.jobs("").await.unwrap().len() == 10
    })
    .await;
    let (begin, before) = (Instant::now(), spy.requests().len());
    let requests = || spy.requests().split_off(before);
    until("three polls", async || requests().len() >= 3).await;
    let (requests, seconds) = (requests(), begin.elapsed().as_secs());
    assert!(
        requests.len() as u64 <= seconds + 2,
        "{requests:?} in {seconds} s"
    );
    locks.shutdown(LONG).await;
}

async fn a_job_can_be_triggered_and_paused_from_another_process(cx: &Context) {
    if !has_jobs(cx) {
        let refused = cx.locks.trigger_job("job").await;
        return assert!(matches!(refused, Err(LockError::UnknownJob { .. })));
    }
    let (locks, runs) = (cx.manager().await, Arc::new(AtomicU32::new(0)));
    let counted = runs.clone();
    let work = move |run: JobRun| {
        counted.fetch_add(u32::from(!run.is_triggered), Ordering::Relaxed);
        async { Ok::<_, LockError>(()) }
    };
    let frequent = locks.lock("frequent").ttl(LONG);
    tokio::spawn(frequent.schedule(Schedule::every(2 * SECOND), work));
    let [rare, bystander] = ["rare", "bystander"].map(|key| yearly_job(&locks, key));
    let status = async |key| cx.other.job_status(key).await.unwrap();
    let runs = || runs.load(Ordering::Relaxed);
    until("the jobs", async || {
        runs() > 0 && status("rare").await.is_some()
    })
    .await;

    cx.other.pause_job("frequent", None).await.unwrap();
    let skipped = async || {
        let last = status("frequent").await.unwrap().history.into_iter().next();
        let last = last.filter(|run| run.reason.as_deref() == Some("the job was paused"));
        last.map_or(0, |run| run.count)
    };
    until("a due time in the pause", async || skipped().await > 0).await;
    let before = runs();
    until("a further one", async || skipped().await > 1).await;
    assert_eq!(runs(), before);
    assert!(cx.other.resume_job("frequent").await.unwrap());
    until("a run after the pause", async || runs() > before).await;

    cx.other.pause_job("rare", None).await.unwrap();
    let run = trigger_unless_stalled(&cx.other, "rare").await;
    assert_eq!(run.outcome, JobOutcome::Succeeded);
    let status = status("rare").await.unwrap();
    assert!(
        status.history[0] == run && status.pause.is_some(),
        "{status:?}"
    );
    let counts = [rare, bystander].map(|runs| runs.load(Ordering::Relaxed));
    assert_eq!(counts, [1, 0]);
    locks.shutdown(LONG).await;
}

/// Triggers a job and returns the outcome of the run. A trigger is withdrawn if no process picks it
/// up within 10 s. In that case this function retries, but only if the store was slow enough to
/// explain the delay.
async fn trigger_unless_stalled(locks: &LockManager, key: &str) -> JobRunStatus {
    loop {
        let mut longest = Duration::ZERO;
        let probe = async {
            loop {
                let begin = Instant::now();
                sleep(SECOND / 10).await;
                let _ = locks.status("probe").await;
                longest = longest.max(begin.elapsed());
            }
        };
        let outcome = tokio::select! {
            outcome = async { locks.trigger_job(key).await?.wait().await } => outcome,
            never = probe => never,
        };
        match outcome {
            Err(LockError::NoReplica { .. }) if longest >= SECOND => {
                println!("NOTE jobs: REPEAT, because a request has taken {longest:?}");
            }
            outcome => return outcome.unwrap(),
        }
    }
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

async fn min_hold_keeps_the_lock_held_after_the_function_returns(cx: &Context) {
    #[distributed_lock(key = "k", min_hold = "2s")]
    async fn remind() -> Result<(), LockError> {
        Ok(())
    }
    let begin = Instant::now();
    remind().await.unwrap();
    under(cx.other.lock("k").wait(LONG), yield_now()).await;
    assert!(begin.elapsed() >= 2 * SECOND);
}

async fn shutdown_does_not_release_a_lock_before_min_hold_has_passed(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let begin = Instant::now();
    under(locks.lock("k").min_hold(4 * SECOND), yield_now()).await;
    locks.shutdown(LONG).await;
    drop(locks);

    // No release should have been sent, unless the machine stalled for the whole `min_hold` time.
    let is_released = spy.requests().contains(&"release");
    assert!(!is_released || begin.elapsed() >= 4 * SECOND);

    // This wait is shorter than the lock's ttl, so it only succeeds if the lease was shortened to
    // expire when `min_hold` ends.
    under(cx.other.lock("k").wait(LONG), yield_now()).await;
    assert!(begin.elapsed() >= 4 * SECOND);
}

async fn the_lock_of_a_dead_process_expires_soon_after_min_hold(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let begin = Instant::now();
    under(locks.lock("k").min_hold(2 * SECOND), yield_now()).await;

    // Simulate the death of the process. Skip this if the machine stalled until the end of
    // `min_hold`, because the lease wasn't shortened in that case.
    if begin.elapsed() < 2 * SECOND {
        spy.inject(Fault::DropRequests);
    }

    // This wait is shorter than the lock's ttl, so it only succeeds if the lease was shortened.
    under(cx.other.lock("k").wait(LONG), yield_now()).await;
    assert!(begin.elapsed() >= 2 * SECOND);
    spy.heal();
}

async fn the_permit_of_a_dead_process_expires_soon_after_min_hold(cx: &Context) {
    let (locks, spy) = cx.spied().await;
    let still_running = hold(cx.other.lock("k").permits(2)).await;
    let begin = Instant::now();
    under(locks.lock("k").permits(2).min_hold(2 * SECOND), yield_now()).await;

    // Simulate the death of the process. Skip this if the machine stalled until the end of
    // `min_hold`, because the lease wasn't shortened in that case.
    if begin.elapsed() < 2 * SECOND {
        spy.inject(Fault::DropRequests);
    }

    // This wait is shorter than the permit's ttl, so it only succeeds if the lease was shortened to
    // expire soon after `min_hold` ends.
    under(cx.locks.lock("k").permits(2).wait(LONG), yield_now()).await;
    assert!(begin.elapsed() >= 2 * SECOND);
    still_running.release().await.unwrap();
    spy.heal();
}
