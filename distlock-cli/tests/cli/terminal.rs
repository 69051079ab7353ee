//! Tests that `distlock run` behaves like `flock` on a terminal. The tests type each command line
//! into bash twice, once with `flock` and once with `distlock run`, and compare the output. They
//! use util-linux's `script` to create the pseudo-terminal.

use std::path::Path;

use harness::eventually::SOON;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

const CTRL_C: &str = "\u{3}";
const CTRL_Z: &str = "\u{1a}";
const PROMPT: &str = "bash> ";

const SCRIPTS: [(&str, &str); 8] = [
    (
        "ask",
        "printf 'name? '; read name; echo \"hello $name\"; exit 3",
    ),
    (
        "ask-tty",
        "stty -echo < /dev/tty; printf 'password? ' > /dev/tty; read word < /dev/tty; echo \"$word\"",
    ),
    (
        "ask-and-work",
        "printf 'name? '; read name; echo working; exec sleep 600",
    ),
    (
        "work-and-ask",
        "echo working; until [ -e go ]; do sleep 0.1; done; . ./ask",
    ),
    ("two-steps", "$LOCK sh \"$1\"; echo \"next step after $?\""),
    (
        "report",
        "stty -echo; echo 'page 1'; until [ -e go ]; do sleep 0.1; done; echo 'page 2'",
    ),
    (
        "pager",
        "read line; printf '%s, more? ' \"$line\"; read key < /dev/tty; touch go; cat",
    ),
    ("stop-all", "kill -TERM 0; exec sleep 600"),
];

#[tokio::test]
async fn the_command_can_prompt_for_input() {
    let answer = [("name? ", "Ada\n")];
    compare("$LOCK sh ask", &answer, "hello Ada\nbash> status 3").await;
    compare(
        "$LOCK timeout --foreground 600 sh ask",
        &answer,
        "hello Ada\nbash> status 3",
    )
    .await;
    compare(
        "echo \"got $($LOCK sh ask-tty < /dev/null)\"",
        &[("password? ", "x\n")],
        "got x\n",
    )
    .await;
    let twice = [("name? ", "Ada\n"), ("name? ", "Bob\n")];
    compare(
        "(trap '' TTIN; $LOCK sh ask; sh ask)",
        &twice,
        "hello Ada\nname? hello Bob\n",
    )
    .await;
}

#[tokio::test]
async fn ctrl_c_after_a_prompt_also_terminates_the_calling_script() {
    let keys = [("name? ", "Ada\n"), ("working\n", CTRL_C)];
    for line in [
        "$LOCK sh ask-and-work",
        "bash two-steps ask-and-work",
        "for round in 1 2; do $LOCK sh ask-and-work; done",
        "bash -c 'for round in 1 2; do $LOCK sh ask-and-work; done'",
        "$LOCK timeout --foreground 600 sh ask-and-work",
        "timeout 600 $LOCK sh ask-and-work",
    ] {
        compare(line, &keys, "working\n\nbash> status 130").await;
    }
}

#[tokio::test]
async fn ctrl_z_suspends_the_command_and_fg_resumes_it() {
    let keys = [
        ("working\n", CTRL_Z),
        (PROMPT, "touch go; fg\n"),
        ("name? ", "Ada\n"),
    ];
    compare("$LOCK sh work-and-ask", &keys, "hello Ada\nbash> status 3").await;
    compare("bash two-steps work-and-ask", &keys, "next step after 3\n").await;
    compare(
        "$LOCK sh work-and-ask | cat",
        &keys,
        "hello Ada\nbash> status 0",
    )
    .await;
}

/// Simulates running under `ssh -t` or `docker run -it`, where there is a terminal but no job
/// control.
#[tokio::test]
async fn ctrl_z_does_nothing_without_job_control() {
    let keys = [("name? ", "\u{1a}Ada\n")];
    compare(
        "set +m; env --default-signal $LOCK sh ask",
        &keys,
        "hello Ada\nbash> status 3",
    )
    .await;
}

#[tokio::test]
async fn a_pager_and_the_command_share_the_terminal() {
    compare(
        "$LOCK sh report | sh pager",
        &[("more? ", "\n")],
        "page 1, more? page 2\nbash> status 0",
    )
    .await;
}

#[tokio::test]
async fn the_shell_prints_terminated_when_all_processes_receive_sigterm() {
    compare("$LOCK sh stop-all", &[], "Terminated").await;
}

#[tokio::test]
async fn file_descriptors_and_signal_state_are_inherited() {
    compare("$LOCK ls -m /proc/self/fd 7< ask", &[], "7").await;
    let state = "$LOCK grep -E 'Sig(Blk|Ign)' /proc/self/status";
    compare(
        &format!("env --default-signal {state}"),
        &[],
        "0000\nbash> ",
    )
    .await;
    compare(
        &format!("env --ignore-signal=HUP,PIPE --block-signal=USR2 {state}"),
        &[],
        "800\nSigIgn",
    )
    .await;
    compare(
        "$LOCK yes | head -1; echo ${PIPESTATUS[0]}",
        &[],
        "y\n141\n",
    )
    .await;
}

#[tokio::test]
async fn the_waiting_message_is_printed_only_on_a_terminal() {
    let server = Server::start().await;
    let (holder, _) = script(&server.url(), "k --owner web-1", "echo; cat").await;
    let piped = output(&mut distlock(&server.url(), "run k --wait 3s true"))
        .await
        .stderr;
    assert!(!piped.contains("waiting for lock"), "{piped}");
    let mut terminal = Terminal::open("distlock run k", &server.url()).await;
    terminal.press("$LOCK --wait 1h echo ran\n").await;
    terminal.expect("waiting for lock `k`").await;
    ended(holder).await;
    terminal.expect("ran\n").await;
    assert_eq!(
        terminal.screen,
        "distlock: waiting for lock `k`, which is held by web-1\nran\n"
    );
}

#[tokio::test]
async fn forget_prints_a_command_that_restores_the_result() {
    let server = Server::start().await;
    let mut terminal = Terminal::open("", &server.url()).await;

    // The `--name` is part of the saved record, so the printed command must quote it correctly.
    let hostile = r#"--name "$(printf 'it\047s $HOME! 5%%\134 \302\233 \342\200\256x')""#;
    for (key, name) in [
        ("plain", ""),
        ("\"o'b; c\" --store-prefix shop:", ""),
        (r#""$(printf 'a\tb')""#, hostile),
    ] {
        let pay = format!("distlock run {key} {name} --idempotent 1h echo charged");
        assert!(terminal.enter(&pay).await.contains("charged"));
        let show = format!("distlock show {key} --result --json | grep -v '\"expires'");
        let saved = terminal.enter(&show).await;

        let screen = terminal.enter(&format!("distlock forget {key}")).await;
        assert!(screen.contains("deleted a saved result that"), "{screen}");
        assert!(screen.is_ascii() && !screen.contains('\t'), "{screen}");
        assert_ne!(terminal.enter(&show).await, saved);

        let restored = terminal.enter(restoring_command(&screen)).await;
        assert!(restored.contains("was restored"), "{restored}");
        assert_eq!(terminal.enter(&show).await, saved);
        assert!(!terminal.enter(&pay).await.contains("charged"));
    }
}

#[tokio::test]
async fn forget_prints_a_command_that_puts_the_key_back_in_doubt() {
    let server = Server::start().await;
    let mut terminal = Terminal::open("", &server.url()).await;
    let pay = "distlock run k --idempotent 1h --at-most-once false; echo status $?";
    terminal.enter(pay).await;

    let screen = terminal.enter("distlock forget k --in-doubt").await;
    assert!(screen.contains("is no longer in doubt"), "{screen}");

    terminal.enter(restoring_command(&screen)).await;
    assert!(terminal.enter(pay).await.contains("status 77"));
}

#[tokio::test]
async fn the_restoring_command_keeps_the_variables_that_were_set_for_forget() {
    let (server, other) = (Server::start().await, Server::start().await);
    let mut terminal = Terminal::open("", &server.url()).await;

    for variable in [
        "DISTLOCK_STORE_PREFIX=billing:",
        &format!("DISTLOCK_URL={}", other.url()),
    ] {
        let pay = format!("{variable} distlock run k --idempotent 1h echo charged");
        assert!(terminal.enter(&pay).await.contains("charged"));
        let screen = terminal
            .enter(&format!("{variable} distlock forget k"))
            .await;

        let restored = terminal.enter(restoring_command(&screen)).await;
        assert!(restored.contains("was restored in Redis at"), "{restored}");
        assert!(!terminal.enter(&pay).await.contains("charged"));
    }
}

#[tokio::test]
async fn the_restoring_command_has_a_placeholder_for_a_url_with_a_password() {
    let server = Server::start().await;
    let url = server.url().replace("://", "://default:zq@");
    let mut terminal = Terminal::open("", &format!("{url}?prefix=shop:")).await;
    terminal.enter("distlock run k --idempotent 1h true").await;

    let screen = terminal.enter("distlock forget k").await;
    assert!(
        !screen.contains("zq") && screen.contains("replace YOUR_URL"),
        "{screen}"
    );
    let command = restoring_command(&screen).replace("YOUR_URL", &url);
    let restored = terminal.enter(&command).await;
    assert!(
        restored.contains("was restored") && restored.contains("(prefix `shop:`)"),
        "{restored}"
    );
}

#[tokio::test]
async fn restore_saves_nothing_if_its_input_is_not_a_record() {
    let server = Server::start().await;
    let mut terminal = Terminal::open("", &server.url()).await;

    let line = "echo hello | distlock restore a --for 1h; echo status $?";
    assert!(terminal.enter(line).await.contains("status 2"));
    assert_eq!(server.dbsize().await, 0);
}

#[tokio::test]
async fn forget_prints_a_command_that_restores_an_encrypted_result() {
    let server = Server::start().await;
    let mut terminal = Terminal::open("", &server.url()).await;
    terminal
        .enter("printf c2VjcmV0 | distlock restore a --raw --for 1h")
        .await;
    let [name] = &server.keys().await[..] else {
        panic!("the result wasn't saved");
    };
    let saved = server.get(name).await.unwrap();

    let screen = terminal.enter("distlock forget a").await;
    assert_eq!(server.get(name).await, None);
    terminal.enter(restoring_command(&screen)).await;
    assert_eq!(server.get(name).await, Some(saved));
}

#[tokio::test]
async fn restoring_a_forgotten_result_never_overwrites_a_newer_one() {
    let server = Server::start().await;
    let mut terminal = Terminal::open("", &server.url()).await;
    let pay = "distlock run k --idempotent 1h true";
    let show = "distlock show k --result --json | grep -v '\"expires'";
    terminal.enter(pay).await;
    let screen = terminal.enter("distlock forget k").await;
    terminal.enter(pay).await;
    let newer = terminal.enter(show).await;

    let refused = terminal.enter(restoring_command(&screen)).await;
    assert!(refused.contains("nothing was restored"), "{refused}");
    assert_eq!(terminal.enter(show).await, newer);
}

/// `forget` prints the deleted result only on a terminal, because a result may contain personal
/// data that shouldn't end up in a log.
#[tokio::test]
async fn forget_does_not_print_the_result_without_a_terminal() {
    let server = Server::start().await;
    output(&mut distlock(&server.url(), "run k --idempotent 1h true")).await;

    let ended = output(&mut distlock(&server.url(), "forget k")).await;
    assert_eq!((ended.code, &*ended.stderr), (Some(0), ""));
}

fn restoring_command(screen: &str) -> &str {
    let is_command = |line: &&str| line.contains("| distlock restore");
    screen.lines().find(is_command).expect(screen)
}

/// Runs `line` once with `flock` and once with `distlock run`, and asserts that both produce the
/// same output and that it contains `expected`. Each entry in `steps` is a prompt to wait for and
/// the keys to type in response.
async fn compare(line: &str, steps: &[(&str, &str)], expected: &str) {
    let server = Server::start().await;
    let screen = async |lock| {
        let mut terminal = Terminal::open(lock, &server.url()).await;
        terminal.press(&format!("{line}\n")).await;
        for (text, keys) in steps
            .iter()
            .chain(&[(PROMPT, "echo status $?\n"), (PROMPT, "")])
        {
            terminal.expect(text).await;
            terminal.press(keys).await;
        }
        terminal.screen
    };
    // Without `--close`, `flock` passes an extra file descriptor to its command.
    let (theirs, ours) = (
        screen("flock --close lock").await,
        screen("distlock run k --ttl 1h").await,
    );
    assert_eq!(ours, theirs, "`{line}`");
    assert!(ours.contains(expected), "`{line}`: {ours:?}");
    assert_eq!(
        output(&mut distlock(&server.url(), "run k true"))
            .await
            .code,
        Some(0),
        "`{line}` has left its lock"
    );
}

struct Terminal {
    script: Child,
    screen: String,
    _folder: Folder,
}

impl Terminal {
    /// Opens a terminal with echo turned off, because echoed keys would appear at varying places in
    /// the output.
    async fn open(lock: &str, url: &str) -> Terminal {
        let folder = Folder::new();
        for (name, text) in SCRIPTS {
            std::fs::write(folder.0.join(name), text).unwrap();
        }
        let shell = format!(
            "stty -echo -onlcr; PS1='{PROMPT}' exec env --default-signal bash --norc --noediting"
        );
        let path = format!(
            "{}:{}",
            Path::new(BINARY).parent().unwrap().display(),
            std::env::var("PATH").unwrap()
        );
        let mut script = Command::new("script");
        script
            .args(["-qec", &shell, "/dev/null"])
            .current_dir(&folder.0)
            .env_clear();
        script.envs([
            ("PATH", &*path),
            ("SHELL", "/bin/sh"),
            ("HISTFILE", ""),
            ("LOCK", lock),
        ]);
        script.envs([("DISTLOCK_URL", url), ("DISTLOCK_TIMEOUT", "60s")]);
        let script = script
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut terminal = Terminal {
            script,
            screen: String::new(),
            _folder: folder,
        };
        terminal.expect(PROMPT).await;
        terminal.screen.clear();
        terminal
    }

    async fn press(&mut self, keys: &str) {
        self.script
            .stdin
            .as_mut()
            .unwrap()
            .write_all(keys.as_bytes())
            .await
            .unwrap();
    }

    /// Runs a command line, and returns its output.
    async fn enter(&mut self, line: &str) -> String {
        self.press(&format!("{line}\n")).await;
        self.expect(PROMPT).await;
        std::mem::take(&mut self.screen)
    }

    async fn expect(&mut self, text: &str) {
        let start = self.screen.len();
        while !self.screen[start..].ends_with(text) {
            let byte =
                tokio::time::timeout(SOON, self.script.stdout.as_mut().unwrap().read_u8()).await;
            let Ok(Ok(byte)) = byte else {
                panic!("{text:?} didn't appear after {:?}", self.screen)
            };
            self.screen.push(byte.into());
        }
    }
}
