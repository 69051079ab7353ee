//! Tests how the command handles untidy environment variables and arguments, such as values that
//! were copied from files, scripts and other tools.

use super::*;

#[tokio::test]
async fn whitespace_and_quotes_around_the_prefix_variable_are_ignored() {
    let server = Server::start().await;
    let _billing = script(&server.url(), "job --store-prefix billing:", "echo; cat").await;
    let _default = script(&server.url(), "other", "echo; cat").await;
    let untidy = [
        "billing:\r",
        " billing: ",
        "\"billing:\"\r",
        "\u{feff}'billing:'",
    ]
    .map(|prefix| ("job", prefix));
    let empty = ["", "\r", "\"\""].map(|prefix| ("other", prefix));
    for (key, prefix) in untidy.into_iter().chain(empty) {
        let mut command = distlock(&server.url(), &format!("run {key} -- true"));
        let Ended { code, stderr, .. } = output(command.env("DISTLOCK_STORE_PREFIX", prefix)).await;
        assert_eq!(code, Some(75), "{prefix:?}: {stderr}");
    }
}

#[tokio::test]
async fn environment_variables_are_trimmed_and_treated_as_unset_if_empty() {
    let help = output(&mut distlock("", "--help")).await.stdout;
    let variables: Vec<_> = help
        .split("[env: ")
        .skip(1)
        .map(|rest| rest.split_once(']').unwrap().0)
        .collect();
    assert_eq!(variables.len(), 8, "{help}");
    let mut command = distlock("", "list --url memory://");
    let Ended { code, stderr, .. } =
        output(command.envs(variables.iter().map(|variable| (variable, "\r")))).await;
    assert_eq!(code, Some(0), "{stderr}");

    let server = Server::start().await;
    let mut command = distlock(&format!("\"{}\"\r", server.url()), "run k --");
    command.envs([
        ("DISTLOCK_OWNER", "'web'\r"),
        ("DISTLOCK_TIMEOUT", "\"60s\"\r"),
        ("DISTLOCK_REPLICA_ACKS", "0\r"),
    ]);
    let Ended { stdout, stderr, .. } = output(command.args([BINARY, "show", "k", "--json"])).await;
    assert!(stdout.contains(r#""owner":"web""#), "{stdout} {stderr}");

    for variable in ["DISTLOCK_CACERT", "DISTLOCK_CERT", "DISTLOCK_CERT_KEY"] {
        let mut command = distlock(&server.url(), "list");
        command.envs([
            ("DISTLOCK_CERT", "/dev/null"),
            ("DISTLOCK_CERT_KEY", "/dev/null"),
            (variable, "'/dev/null'\r"),
        ]);
        let stderr = output(&mut command).await.stderr;
        assert!(
            !stderr.contains("failed to read the file"),
            "{variable}: {stderr}"
        );
    }
}

#[tokio::test]
async fn an_invalid_environment_variable_is_reported_unless_a_flag_overrides_it() {
    for (variable, value, option, reason) in [
        ("DISTLOCK_TIMEOUT", "10M", "--timeout 1", "`m` for minutes"),
        (
            "DISTLOCK_REPLICA_ACKS",
            "one",
            "--replica-acks 0",
            "non-negative integer",
        ),
        (
            "DISTLOCK_STORE_PREFIX",
            "${APP}:",
            "--store-prefix a",
            "unexpanded variable",
        ),
        (
            "DISTLOCK_STORE_PREFIX",
            "billing\r:",
            "--store-prefix a",
            "`%0D`",
        ),
    ] {
        let Ended { code, stderr, .. } =
            output(distlock("memory://", "list").env(variable, value)).await;
        assert!(
            code == Some(2) && stderr.contains(variable) && stderr.contains(reason),
            "{stderr}"
        );
        let overridden =
            output(distlock("memory://", &format!("list {option}")).env(variable, value)).await;
        assert_eq!(overridden.code, Some(0), "{}", overridden.stderr);
    }
}

#[tokio::test]
async fn a_key_or_prefix_with_stray_characters_is_rejected() {
    for (text, cause) in [
        ("job\r", "carriage return"),
        ("42\r:job", "carriage return"),
        ("job:\u{feff}42", "byte order mark"),
        ("job ", "whitespace"),
        ("\"job\"", "quotes"),
    ] {
        let is_valid_key = matches!(cause, "whitespace" | "quotes");
        for line in ["run k --store-prefix", "run"]
            .into_iter()
            .take(2 - usize::from(is_valid_key))
        {
            let Ended {
                code,
                stdout,
                stderr,
                ..
            } = output(distlock("memory://", line).args([text, "--", "echo"])).await;
            assert!(
                code == Some(2) && stdout.is_empty() && stderr.contains(cause),
                "`{line}` {text:?}: {stderr}"
            );
            assert!(!stderr.contains('\r'), "{stderr:?}");
        }
    }
}

#[tokio::test]
async fn a_key_with_whitespace_or_quotes_around_it_is_used_as_given_with_a_warning() {
    for key in ["nightly ", "\"nightly\"", "'nightly'"] {
        let command = [key, "printenv", "DISTLOCK_KEY"];
        let ended = output(distlock(MEMORY, "run").args(command)).await;
        assert_eq!((ended.code, ended.stdout), (Some(0), format!("{key}\n")));
        assert!(
            ended.stderr.contains("whitespace or quotes"),
            "{}",
            ended.stderr
        );
    }
}

#[tokio::test]
async fn a_prefix_in_the_url_may_contain_an_at_sign() {
    let server = Server::start().await;
    let url = format!("{}?prefix=team@eu:", server.url());
    output(&mut distlock(&url, "run k --idempotent 1h true")).await;

    let keys = server.keys().await;
    assert!(
        !keys.is_empty() && keys.iter().all(|key| key.starts_with("team@eu:")),
        "{keys:?}"
    );
}

#[tokio::test]
async fn an_empty_key_is_rejected_and_an_empty_prefix_triggers_a_warning() {
    for (line, expected) in [("run", 2), ("run k --store-prefix", 0)] {
        let Ended { code, stderr, .. } =
            output(distlock("memory://", line).args(["", "--", "true"])).await;
        assert!(
            code == Some(expected) && stderr.contains("is empty"),
            "`{line}`: {stderr}"
        );
    }
}

#[tokio::test]
async fn capital_m_is_rejected_as_a_duration_unit() {
    for option in ["ttl", "wait", "idempotent", "timeout"] {
        let Ended { code, stderr, .. } = output(&mut distlock(
            "memory://",
            &format!("run k --{option} 10M -- true"),
        ))
        .await;
        assert!(
            code == Some(2) && stderr.contains("use `m` for minutes"),
            "{option}: {stderr}"
        );
    }
}

/// Each rejected spelling is followed by the one that its error suggests, which must create the
/// directory that the rejected spelling names.
#[tokio::test]
async fn following_the_error_for_an_unclear_path_keeps_its_name() {
    let folder = Folder::new();
    let url = |name: &str| format!("file://{}/{name}", folder.0.display());
    for (name, stray, encoded) in [("a&prefix=b:", "=", "%3D"), ("${APP}", "$", "%24")] {
        let Ended { code, stderr, .. } = output(&mut distlock(&url(name), "run k true")).await;
        assert!(code == Some(2) && stderr.contains(encoded), "{stderr}");
        assert!(!folder.0.join(name).exists());

        let advised = url(&name.replace(stray, encoded));
        let Ended { code, stderr, .. } = output(&mut distlock(&advised, "run k true")).await;
        assert_eq!(code, Some(0), "{stderr}");
        assert!(folder.0.join(name).is_dir());
    }
}

#[tokio::test]
async fn a_password_in_the_wrong_part_of_the_url_is_not_printed() {
    let url = "mysql://app@127.0.0.1:1/shop;password=zq";
    for line in ["list", "doctor", "doctor --json", "run k true"] {
        let Ended { stdout, stderr, .. } = output(&mut distlock(url, line)).await;
        let said = stdout + &stderr;
        assert!(
            said.contains("`%3D`") && !said.contains("zq"),
            "{line}: {said}"
        );
    }
}

#[tokio::test]
async fn a_misspelled_environment_variable_is_not_reported_if_the_matching_flag_is_given() {
    let folder = Folder::new();
    let url = format!("file://{}/locks", folder.0.display());
    for (variable, options) in [
        ("DISTLOCK_REDIS_URL", format!("--url {url}")),
        ("DISTLOCK_URL_FILE", format!("--url {url}")),
        ("DISTLOCK_PREFIX", format!("--url {url} --store-prefix a:")),
        ("DISTLOCK_PREFIX", format!("--url {url}?prefix=a:")),
    ] {
        let mut command = distlock("", &format!("{options} run k --quiet true"));
        let ended = output(command.env_remove("DISTLOCK_URL").env(variable, "x")).await;
        assert_eq!((ended.code, &*ended.stderr), (Some(0), ""), "{options}");
    }
}

#[tokio::test]
async fn a_misspelled_environment_variable_triggers_a_warning() {
    let mut command = distlock(MEMORY, "run k true");
    let stderr = output(command.env("DISTLOCK_PREFIX", "shop:")).await.stderr;
    assert_eq!(
        stderr.matches("DISTLOCK_STORE_PREFIX").count(),
        1,
        "{stderr}"
    );
}

#[tokio::test]
async fn the_error_for_a_damaged_pem_file_explains_the_cause() {
    let files = harness::certificates::Certificates::new();
    let pem = String::from_utf8(files.pem("ca.pem")).unwrap();
    for (text, cause) in [
        (format!("  {}", pem.replace('\n', "\n  ")), "indentation"),
        (
            format!("{}{pem}", pem.trim_end()),
            "a line break is missing",
        ),
    ] {
        std::fs::write(files.path("damaged.pem"), text).unwrap();
        let mut command = distlock("rediss://127.0.0.1:1", "list");
        let stderr = output(command.env("DISTLOCK_CACERT", files.path("damaged.pem")))
            .await
            .stderr;
        assert!(stderr.contains(cause), "{stderr}");
    }
}

#[tokio::test]
async fn a_login_error_mentions_a_line_break_in_the_password() {
    let postgres = harness::postgres::Postgres::options().password("zq1zq");
    let (postgres, mysql) = tokio::join!(postgres.start(), harness::mysql::Mysql::start(""));
    for (password, is_named) in [("zq1zq%0D", true), ("zq2zq", false)] {
        for url in [
            format!(
                "postgres://postgres:{password}@{}/postgres",
                postgres.address()
            ),
            format!("mysql://app:{password}@{}/shop", mysql.address()),
        ] {
            let Ended { code, stderr, .. } = output(&mut distlock(&url, "migrate")).await;
            assert!(
                code == Some(125)
                    && stderr.contains("line break") == is_named
                    && !stderr.contains("zq"),
                "{stderr}"
            );
        }
    }
}
