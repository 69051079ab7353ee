//! The file store beside a Redis that syncs each write, both on the disk of the temporary folder.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::cast_precision_loss)]

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use distlock::{LockError, LockManager};
use futures_util::future::join_all;
use harness::folder::Folder;
use harness::process::{Child, emit, role};
use harness::server::Server;

const TIME: Duration = Duration::from_secs(5);
const LONG: Duration = Duration::from_secs(3_600);

static NEXT: AtomicU64 = AtomicU64::new(0);

async fn call(locks: &LockManager, is_idempotent: bool) {
    let request = locks.lock(NEXT.fetch_add(1, Ordering::Relaxed).to_string());
    let work = async { Ok::<_, LockError>(7) };
    if is_idempotent { request.idempotent(LONG).run(work).await } else { request.run(work).await }.unwrap();
}

/// Returns the calls a second.
async fn rate(locks: &LockManager, tasks: usize, is_idempotent: bool) -> f64 {
    let (begin, first) = (Instant::now(), NEXT.load(Ordering::Relaxed));
    let task = async |_| {
        while begin.elapsed() < TIME {
            call(locks, is_idempotent).await;
        }
    };
    join_all((0..tasks).map(task)).await;
    (NEXT.load(Ordering::Relaxed) - first) as f64 / begin.elapsed().as_secs_f64()
}

/// A process with 16 tasks that all want one key. Each reports how often it got the lock, and its longest wait.
async fn contend(url: &str) {
    let (locks, begin) = (LockManager::connect(url).await.unwrap(), Instant::now());
    let task = async |_| {
        let (mut calls, mut longest) = (0, Duration::ZERO);
        while begin.elapsed() < 2 * TIME {
            let asked = Instant::now();
            let guard = locks.lock("hot").wait(LONG).acquire().await.unwrap();
            (calls, longest) = (calls + 1, longest.max(asked.elapsed()));
            tokio::task::yield_now().await;
            guard.release().await.unwrap();
        }
        emit("task", format!("{calls} {}", longest.as_millis()));
    };
    join_all((0..16).map(task)).await;
}

#[tokio::main]
async fn main() {
    if let Some((_, arguments)) = role() {
        return contend(&arguments[0]).await;
    }
    let server = Server::options().directive("appendonly", "yes").directive("appendfsync", "always").start().await;
    let folder = Folder::on_disk();
    let (url, redis) = (folder.url(), LockManager::connect(server.url()).await.unwrap());
    let files = LockManager::connect(&url).await.unwrap();
    for (is_idempotent, tasks) in [(false, 1), (false, 64), (true, 1), (true, 64)] {
        let (ours, theirs) = (rate(&files, tasks, is_idempotent).await, rate(&redis, tasks, is_idempotent).await);
        println!(
            "idempotent: {is_idempotent}, {tasks} tasks: files {ours:.0}/s, Redis {theirs:.0}/s, ratio {:.2}",
            ours / theirs
        );
    }
    let children = join_all((0..4).map(async |_| Child::spawn("contender", &[&url]).await)).await;
    let output: String =
        join_all(children.iter().map(Child::wait)).await.into_iter().map(|ended| ended.output).collect();
    let tasks = output.lines().filter_map(|line| line.strip_prefix("@task ")?.split_once(' '));
    let (calls, waits): (Vec<u64>, Vec<u64>) =
        tasks.map(|(calls, wait)| (calls.parse::<u64>().unwrap(), wait.parse::<u64>().unwrap())).unzip();
    let (fewest, most, longest) =
        (calls.iter().min().unwrap(), calls.iter().max().unwrap(), waits.iter().max().unwrap());
    println!("one key, {} tasks: from {fewest} to {most} calls each, longest wait {longest} ms", calls.len());
    let grown = LockManager::connect(format!("{url}?prefix=grown")).await.unwrap();
    for results in [10_000, 100_000] {
        let missing = results - folder.files("prefix=grown").len().min(results);
        let fill = async |_| {
            for _ in 0..missing / 64 {
                call(&grown, true).await;
            }
        };
        join_all((0..64).map(fill)).await;
        println!("from {results} results on: {:.0} µs a call", 1e6 / rate(&grown, 1, true).await);
    }
}
