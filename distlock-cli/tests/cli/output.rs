//! Tests what the command prints to the terminal.

use std::time::Duration;

use serde_json::Value;

use super::*;

#[tokio::test]
async fn control_characters_in_keys_are_escaped() {
    const LONG: Duration = Duration::from_secs(3_600);
    const KEY: &str = "a\u{1b}[2J\u{9b}\u{7f}\r\n\tb\u{202e}";
    let server = Server::start().await;
    let run = async |line: &str| output(distlock(&server.url(), line).arg(KEY)).await;
    let locks = LockManager::builder()
        .url(server.url())
        .connect_timeout(LONG)
        .ttl(LONG)
        .command_timeout(LONG);
    let locks = locks.build().await.unwrap();
    // `run` rejects a key that contains a carriage return, but a service may hold such a key.
    let accepted = KEY.replace('\r', "");
    let _held = locks.lock_all([KEY, &accepted]).acquire().await.unwrap();
    let mut all = vec![run("list --wrong").await];
    for key in [KEY, &accepted] {
        all.push(output(distlock(&server.url(), "-v run").args([key, "--", "true"])).await);
    }
    for line in ["list", "show", "revoke", "forget", "migrate"] {
        all.extend([run(line).await, run(&format!("--json {line}")).await]);
    }
    for Ended { stdout, stderr, .. } in all {
        let text = stdout + &stderr;
        assert!(
            !text.is_empty()
                && text
                    .chars()
                    .all(|c| c == '\n' || c.is_ascii() && !c.is_control()),
            "{text:?}"
        );
    }
    assert_eq!(
        serde_json::from_str::<Value>(&run("--json show").await.stdout).unwrap()["key"],
        KEY
    );
}

#[tokio::test]
async fn messages_never_show_the_password() {
    let server = Server::options().password("right").start().await;
    let url = format!("redis://:zq1zq@{}", server.address());
    for line in [
        "--help",
        "list --help",
        "-v list",
        "doctor",
        "--json doctor",
        &url,
        &format!("migrate {url}"),
        &format!("--uri={url} list"),
    ] {
        let Ended { stdout, stderr, .. } = output(&mut distlock(&url, line)).await;
        let text = stdout + &stderr;
        assert!(!text.is_empty() && !text.contains("zq"), "`{line}`: {text}");
    }
}

#[tokio::test]
async fn watch_mode_continues_after_an_outage() {
    let server = Server::start().await;
    let mut watch = distlock(&server.url(), "list --watch --json")
        .spawn()
        .unwrap();
    assert_eq!(next_line(&mut watch).await, "[]");
    server.kill();
    let error = soon(
        "an error",
        BufReader::new(watch.stderr.as_mut().unwrap())
            .lines()
            .next_line(),
    )
    .await;
    assert!(error.unwrap().unwrap().contains("could not list"));
    server.relaunch().await;
    let _holder = script(&server.url(), "k", "echo; cat").await;
    while next_line(&mut watch).await == "[]" {}
    drop(watch.stdout.take());
    assert_eq!(
        ended(watch).await.code,
        Some(128 + 13),
        "it ends with its reader"
    );
}

#[tokio::test]
async fn completions_work_without_a_store() {
    for shell in ["bash", "zsh", "fish"] {
        assert!(
            output(&mut distlock("", &format!("completions {shell}")))
                .await
                .stdout
                .contains("idempotent"),
            "{shell}"
        );
    }
}

#[tokio::test]
async fn list_show_and_status_all_support_watch_mode() {
    for (line, expected) in [
        ("list --jobs --watch", "no jobs"),
        ("list --in-doubt --watch", "no keys"),
        (
            "list --watch 5",
            "begin with `5`; `--watch` doesn't take an interval",
        ),
        ("show order:42 --watch", "order:42"),
        ("status order:42 --watch", "order:42"),
    ] {
        let mut watch = distlock(MEMORY, line).spawn().unwrap();
        let mut seen = 0;
        while seen < 2 {
            seen += usize::from(next_line(&mut watch).await.contains(expected));
        }
    }
}
