//! Tests that a key printed by the command can be pasted into a shell, and still refers to exactly
//! the same key.

use serde_json::Value;

use super::operating::yearly_job;
use super::*;

const SHELLS: [&str; 2] = ["sh", "bash"];

#[tokio::test]
async fn a_key_pasted_from_list_refers_to_the_same_lock() {
    let mut keys = [
        "order:42",
        "order:42;true",
        "mail:a$(touch x)",
        "mail:o'brien@x.org",
        "a\u{202e}b\u{200b}",
        "line\n",
        "\"job\"",
        "-v",
        " ",
    ];
    keys.sort_unstable();
    let server = Server::start().await;
    let locks = connect(&server).await;
    let _held = locks.lock_all(keys).acquire().await.unwrap();

    let table = output(&mut distlock(&server.url(), "list")).await.stdout;
    let words = first_column(&table, "  web-1");

    assert!(table.is_ascii() && words.len() == keys.len(), "{table}");
    for (key, word) in keys.into_iter().zip(words) {
        for shell in SHELLS {
            let line = format!("distlock show {word} --json; distlock run {word} --quiet true");
            let Ended { code, stdout, .. } = paste(&server, shell, &line).await;
            let shown: Value = serde_json::from_str(&stdout).unwrap();
            assert_eq!(
                (shown["key"].as_str(), code),
                (Some(key), Some(75)),
                "{shell}: {line}"
            );
        }
    }
}

#[tokio::test]
async fn a_job_key_pasted_from_the_output_can_be_used_to_pause_and_resume_the_job() {
    const KEY: &str = "-o'clock report ";
    let server = Server::start().await;
    let locks = yearly_job(&server, KEY, Ok(())).await;

    for (view, next_cell, action) in [
        ("list --jobs", "  every", "pause"),
        ("status", "  never", "resume"),
    ] {
        let mut command = distlock(&server.url(), view);
        let table = output(command.env("COLUMNS", "120")).await.stdout;
        let line = format!("distlock {action} {}", first_column(&table, next_cell)[0]);

        let Ended { code, stderr, .. } = paste(&server, "sh", &line).await;

        assert_eq!(code, Some(0), "{line}: {stderr}");
        let job = locks.job_status(KEY).await.unwrap().unwrap();
        assert_eq!(job.pause.is_some(), action == "pause", "{line}");
    }
}

#[tokio::test]
async fn keys_in_messages_and_hints_are_shell_quoted() {
    const WORD: &str = r"'pay now, or later;o'\''brien'";
    let server = Server::start().await;
    let run = format!("distlock run {WORD} --idempotent 1h --at-most-once false");
    assert_eq!(paste(&server, "sh", &run).await.code, Some(1));

    for (line, expected) in [
        (run.clone(), 77),
        ("distlock list --in-doubt".to_owned(), 0),
        (format!("distlock show {WORD}"), 0),
        (format!("distlock resolve {WORD} null"), 0),
        (run, 0),
        (format!("distlock forget {WORD}"), 0),
        (format!("distlock revoke {WORD}"), 1),
        (format!("distlock trigger {WORD}"), 2),
    ] {
        let ended = paste(&server, "sh", &line).await;
        let text = ended.stdout + &ended.stderr;
        assert!(
            ended.code == Some(expected) && text.contains(WORD),
            "{line}: {text}"
        );
    }
}

#[tokio::test]
async fn a_truncated_key_in_the_status_output_causes_a_syntax_error_if_pasted_into_a_shell() {
    const FITTING: &str = "order:0f8fad5b-d9cb-469f-a165-70867728950e";
    let server = Server::start().await;
    let locks = connect(&server).await;
    let long = format!("z'$(touch x)){}", "z".repeat(200));
    let _held = locks.lock_all([FITTING, &long]).acquire().await.unwrap();

    let mut status = distlock(&server.url(), "status");
    let screen = output(status.env("COLUMNS", "120")).await.stdout;
    let rows = first_column(&screen, "  web-1");
    let mut words: Vec<_> = rows
        .iter()
        .filter_map(|row| row.split(' ').next())
        .collect();
    words.sort_unstable();

    assert!(
        screen.contains("run `distlock list` to see the full keys"),
        "{screen}"
    );
    assert!(
        words[0].starts_with("(z") && words[1] == FITTING,
        "{screen}"
    );
    for shell in SHELLS {
        let line = format!("distlock show {}", words[0]);
        let Ended { stdout, stderr, .. } = paste(&server, shell, &line).await;
        assert!(
            stdout.is_empty() && stderr.contains("yntax error"),
            "{line}: {stderr}"
        );
    }
}

/// For each table row that contains `next_cell`, returns the text that comes before `next_cell`.
fn first_column<'a>(table: &'a str, next_cell: &str) -> Vec<&'a str> {
    let rows = table.lines().filter_map(|row| row.split_once(next_cell));
    rows.map(|(cell, _)| cell.trim_end()).collect()
}

/// Runs `line` in an empty folder. Asserts that the folder stays empty, because a new file would
/// mean that the shell executed part of a key.
async fn paste(server: &Server, shell: &str, line: &str) -> Ended {
    let folder = Folder::new();
    let script = format!("distlock() {{ \"$BINARY\" \"$@\"; }}\n{line}");
    let mut command = Command::new(shell);
    command
        .args(["-c", &script])
        .current_dir(&folder.0)
        .envs([
            ("BINARY", BINARY),
            ("DISTLOCK_TIMEOUT", "60s"),
            ("LC_ALL", "C"),
        ])
        .env("DISTLOCK_URL", server.url())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);

    let ended = output(&mut command).await;
    assert_eq!(std::fs::read_dir(&folder.0).unwrap().count(), 0, "{line}");
    ended
}
