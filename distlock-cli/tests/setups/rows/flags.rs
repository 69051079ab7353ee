//! Tests the flags and environment variables that work the same way on every store.

use futures_util::future::join_all;
use harness::daemon::words;

use super::redis::durable;
use crate::table::Table;

const TIMES: &[&str] = &[
    "90", "1.5", "1500ms", "90s", "5m", "5min", "1h30m", "'1h 30m'", "1.5h", "2hours", "7d",
    "7days", "2w", "1month", "PT10M", "P1D", "365d", "1y",
];

/// The test cases. Each has a name and a list of command lines to run in order.
const FLAGS: &[(&str, &[&str])] = &[
    (
        "run",
        &[
            "run a JOB 3",
            "run b -- JOB",
            "run -- -key JOB",
            "run --wait=5 --ttl=1m c JOB",
            "run d -w 0 -q -E 0 JOB",
            "run e --max-hold 1h --kill-after 0 JOB",
            "run f --permits 1 JOB",
            "run g --owner 'Anna Smith (laptop)' --timeout 60 --verbose JOB",
            "run stuck --max-hold 1s sleep 600",
            "run h /no/such/program",
            "run i /dev/null",
        ],
    ),
    (
        "results",
        &[
            "run a --idempotent 1h --name shop::pay JOB",
            "run a --idempotent 1h --name shop::pay JOB",
            "run b --idempotent 1h JOB 3",
            "run b --idempotent 1h JOB",
            "status b",
            "status b --result",
            "--json show b",
            "forget b --in-doubt",
            "forget b --json",
            "forget b",
        ],
    ),
    (
        "doubts",
        &[
            "run a --idempotent 1h --at-most-once --definite 3,4 JOB 3",
            "run a --idempotent 1h --at-most-once JOB 5",
            "resolve a '{\"id\": 7}'",
            "run b --idempotent 1h --at-most-once JOB 5",
            "forget b --in-doubt",
            "run b --idempotent 1h --at-most-once JOB",
            "run c --idempotent 1h --at-most-once JOB 5",
            "forget c",
            "resolve none -1",
        ],
    ),
    (
        "--keep-doubt",
        &[
            "run a --idempotent 1h --at-most-once --keep-doubt 365d JOB",
            "run b --idempotent 1h --at-most-once --keep-doubt 1y JOB",
        ],
    ),
    (
        "other commands",
        &[
            "list order:",
            "list '' --json",
            "show unknown",
            "revoke unknown",
            "migrate",
            "completions bash",
            "--version",
            "run --help",
        ],
    ),
    (
        "variables",
        &[
            "DISTLOCK_URL='\"$URL\"' run a JOB",
            "DISTLOCK_URL=' $URL ' run b JOB",
            "DISTLOCK_URL= --url $URL run c JOB",
            "DISTLOCK_STORE_PREFIX= DISTLOCK_OWNER= run d JOB",
            "DISTLOCK_OWNER=\"Bob's Mac\" DISTLOCK_TIMEOUT=60 run e JOB",
            "--store-prefix '' run f JOB",
        ],
    ),
];

#[tokio::test]
async fn flags_and_environment_variables_have_the_expected_outcomes() {
    let table = Table::new("flags");
    tokio::join!(
        join_all(FLAGS.iter().map(|(name, it)| lines(&table, name, it))),
        times(&table),
        quiet(&table),
        jobs(&table),
    );
    table.finish();
}

async fn lines(table: &Table, name: &str, lines: &[&str]) {
    let server = durable().start().await;
    let row = table.row(name, server.url());
    for line in lines {
        row.run(line).await;
    }
}

async fn times(table: &Table) {
    let server = durable().start().await;
    for (key, time) in TIMES.iter().enumerate() {
        let row = table.row(&format!("the time {time}"), server.url());
        row.run(&format!("run {key} --idempotent {time} JOB")).await;
    }
}

async fn quiet(table: &Table) {
    let server = durable().start().await;
    let row = table.row("--quiet", server.url());
    row.run_silently("run a --quiet JOB").await;
    row.run_silently("run b --quiet --idempotent 1h JOB").await;
    row.run_silently("run b --quiet --idempotent 1h JOB").await;
    let holder = row.start("run held HOLD").await;
    row.run_silently("run held --quiet -E 0 JOB").await;
    row.end(holder).await;

    let row = table.row("--quiet beside variables of the application", server.url());
    // Unset `DISTLOCK_URL`, because an empty value would still count as set.
    let row = row.under(words("env -u DISTLOCK_URL"));
    for start in [
        "DISTLOCK_REDIS_URL=$URL --url $URL",
        "DISTLOCK_URL_FILE=/run/secrets/url --url $URL",
        "DISTLOCK_PREFIX=shop: --url $URL --store-prefix shop:",
        "DISTLOCK_KEY=outer DISTLOCK_FENCING_TOKEN=7 --url $URL",
    ] {
        row.run_silently(&format!("{start} run k --quiet JOB"))
            .await;
    }
}

async fn jobs(table: &Table) {
    let server = durable().start().await;
    let row = table.row("jobs", server.url());
    row.schedule("schedule report --every 1 --attempts 3 --start-within 1m --max-hold 1h -- JOB")
        .await;
    for line in [
        "show report",
        "pause report --for 2h",
        "pause report --for 365d",
        "pause report --for 1y",
        "resume report",
    ] {
        row.run(line).await;
    }
}
