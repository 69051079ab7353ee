//! Tests the command on unusual systems, such as those that have no procfs, don't support
//! subreapers, can't start threads, or have a broken system certificate.

use harness::certificates::Certificates;
use harness::mysql::Mysql;

use super::*;

#[tokio::test]
async fn the_command_runs_via_the_dynamic_loader_and_without_procfs() {
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
    let loader = maps
        .split_whitespace()
        .find(|path| path.contains("/ld-"))
        .unwrap();
    let hiding = [
        "unshare",
        "-rm",
        "sh",
        "-c",
        r#"mount -t tmpfs none /proc && exec "$@""#,
        "sh",
    ];
    for (wrapper, warning) in [
        (&[loader][..], ""),
        (&hiding, "failed to list the command's processes"),
    ] {
        let wrapped = || {
            let mut command = Command::new(wrapper[0]);
            command
                .args(&wrapper[1..])
                .stdout(Stdio::piped())
                .stderr(Stdio::piped());
            command
        };
        if output(wrapped().arg("/bin/true")).await.code != Some(0) {
            skip(&format!("this machine doesn't allow {wrapper:?}"));
            continue;
        }
        let Ended {
            code,
            stdout,
            stderr,
            ..
        } = output(wrapped().args([BINARY, "--url", MEMORY, "run", "k", "echo", "ran"])).await;
        assert!(
            code == Some(0) && stdout == "ran\n" && stderr.contains(warning),
            "{stderr}"
        );
    }
}

#[tokio::test]
async fn distlock_warns_but_runs_the_command_if_subreapers_are_unsupported() {
    let mut command = distlock(MEMORY, "run k echo ran");
    // Make `PR_SET_CHILD_SUBREAPER` fail with `EINVAL`, as it does under QEMU user-mode emulation.
    // SAFETY: the closure runs between fork and exec, and only makes system calls.
    unsafe {
        command.pre_exec(|| {
            answer(
                libc::SYS_prctl,
                Some(libc::PR_SET_CHILD_SUBREAPER),
                libc::EINVAL,
            )
        })
    };
    let Ended {
        code,
        stdout,
        stderr,
        ..
    } = output(&mut command).await;
    assert!(
        code == Some(0) && stdout == "ran\n" && stderr.contains("doesn't support child subreapers"),
        "{stderr}"
    );
}

/// Uses a seccomp filter to simulate file systems on which a required system call doesn't work.
#[tokio::test]
async fn the_command_is_not_run_if_the_file_system_does_not_support_a_required_syscall() {
    for (call, error) in [
        // On Docker Desktop's bind mounts, `flock` can succeed even if the file is already locked.
        (libc::SYS_flock, 0),
        (libc::SYS_flock, libc::ENOLCK),
        (libc::SYS_linkat, libc::EPERM),
        (libc::SYS_unlinkat, libc::EPERM),
        (libc::SYS_renameat, libc::EPERM),
    ] {
        for options in ["", " --wait 1", " --idempotent 1h"] {
            let folder = Folder::new();
            let url = format!("file://{}/locks", folder.0.display());
            let mut command = distlock(&url, &format!("run k{options} echo ran"));
            // SAFETY: the closure runs between fork and exec, and only makes system calls.
            unsafe { command.pre_exec(move || answer(call, None, error)) };
            let Ended {
                code,
                stdout,
                stderr,
                ..
            } = output(&mut command).await;
            assert!(
                code == Some(125) && stdout.is_empty(),
                "system call {call},{options}: {stderr}"
            );
        }
    }
}

#[tokio::test]
async fn distlock_reports_when_it_ignores_the_system_time_zone_or_cannot_find_a_user_name() {
    if !has_namespaces().await {
        return;
    }
    let server = harness::postgres::Postgres::start().await;
    let script = r#"mount -t tmpfs none /etc &&
        ln -s /usr/share/zoneinfo/Europe/Berlin /etc/localtime && exec "$@""#;
    let mut command = Command::new("unshare");
    // The script hides `/etc/passwd`, so the current user has no name.
    command
        .args(["-rm", "sh", "-c", script, "sh", BINARY])
        .args(["schedule", "report", "--cron", "@daily", "true"])
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .env(
            "DISTLOCK_URL",
            format!("postgres://{}/postgres", server.address()),
        )
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let stderr = output(&mut command).await.stderr;
    assert!(
        stderr.contains("this machine's time zone is ignored")
            && stderr.contains("doesn't specify a user"),
        "{stderr}"
    );
}

/// Installs a seccomp filter that makes a system call return `error`, or succeed if `error` is 0.
/// If `first` is set, the filter applies only to calls with that first argument.
fn answer(call: libc::c_long, first: Option<i32>, error: i32) -> std::io::Result<()> {
    const LOAD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    const IF_EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ;
    // The offsets of the system call number and of the first argument in `seccomp_data`.
    const NUMBER: u32 = 0;
    const FIRST_ARGUMENT: u32 = if cfg!(target_endian = "little") {
        16
    } else {
        20
    };
    // Each BPF instruction consists of an opcode, an operand, and the number of instructions to
    // skip if a comparison fails.
    let mut filter = [
        (LOAD, NUMBER, 0),
        (IF_EQUAL, call.try_into().unwrap(), 3),
        (LOAD, FIRST_ARGUMENT, 0),
        (
            IF_EQUAL,
            first.unwrap_or_default().cast_unsigned(),
            first.is_some().into(),
        ),
        (
            libc::BPF_RET,
            libc::SECCOMP_RET_ERRNO | error.cast_unsigned(),
            0,
        ),
        (libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
    ]
    .map(|(code, k, jf)| libc::sock_filter {
        code: code.try_into().unwrap(),
        jt: 0,
        jf,
        k,
    });
    let program = libc::sock_fprog {
        len: filter.len().try_into().unwrap(),
        filter: filter.as_mut_ptr(),
    };
    // SAFETY: `program` and `filter` live until the end of this function, and the kernel makes its
    // own copy of them.
    let is_installed = unsafe {
        libc::prctl(
            libc::PR_SET_NO_NEW_PRIVS,
            1_usize,
            0_usize,
            0_usize,
            0_usize,
        ) == 0
            && libc::prctl(
                libc::PR_SET_SECCOMP,
                libc::SECCOMP_MODE_FILTER as usize,
                &raw const program,
            ) == 0
    };
    if is_installed {
        Ok(())
    } else {
        Err(std::io::Error::last_os_error())
    }
}

#[tokio::test]
async fn a_failure_to_start_a_thread_is_reported() {
    let folder = Folder::new();
    for url in [MEMORY, &format!("file://{}/locks", folder.0.display())] {
        let mut command = distlock(url, "run k echo ran");
        // Starting a thread will fail, because a stack of this size doesn't fit in any address
        // space.
        command.env("RUST_MIN_STACK", (1_u64 << 60).to_string());
        let Ended {
            code,
            stdout,
            stderr,
            ..
        } = output(&mut command).await;
        assert!(code != Some(0) && stdout.is_empty(), "{url}: {stderr}");
        assert!(
            stderr.contains("start a thread") && !stderr.contains("panic"),
            "{url}: {stderr}"
        );
    }
}

#[tokio::test]
async fn mysql_skips_a_malformed_system_certificate() {
    const MALFORMED: &[u8] = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let files = Certificates::new();
    let [cert, key, system] = ["cert.pem", "key.pem", "system.pem"].map(|name| files.path(name));
    std::fs::write(&system, [MALFORMED, &files.pem("ca.pem")].concat()).unwrap();
    let server = Mysql::start(&format!("--ssl-cert={cert} --ssl-key={key}")).await;
    let mut command = distlock(&(server.url() + "?ssl-mode=VERIFY_IDENTITY"), "migrate");
    let Ended { code, stderr, .. } = output(command.env("SSL_CERT_FILE", system)).await;
    assert_eq!(code, Some(0), "{stderr}");
}

#[tokio::test]
async fn running_out_of_inodes_blocks_new_work_but_not_reads_or_cleanup() {
    const SCRIPT: &str = r#"
        mount -t tmpfs -o nr_inodes=64,mode=755 none "$1" && cd "$1" || exit
        for key in a b; do "$0" run $key --idempotent 1h true; done
        "$0" run doubt --idempotent 1h --at-most-once false
        while touch "file$((n += 1))"; do :; done
        for line in "run a --idempotent 1h echo ran" "run c echo ran" list "show a" status \
            "forget doubt --in-doubt" "forget a" "forget b" "run b --idempotent 1h true"; do
            "$0" $line > /dev/null; echo "$line: $?"
        done"#;
    if !has_namespaces().await {
        return;
    }
    let folder = Folder::new();
    let mut command = Command::new("unshare");
    command
        .args(["-rm", "sh", "-c", SCRIPT, BINARY])
        .arg(&folder.0)
        .env(
            "DISTLOCK_URL",
            format!("file://{}/locks", folder.0.display()),
        )
        .env("DISTLOCK_TIMEOUT", "60s")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let Ended { stdout, stderr, .. } = output(&mut command).await;
    let codes: Vec<_> = stdout
        .lines()
        .filter_map(|line| line.rsplit(' ').next())
        .collect();
    let expected = ["0", "125", "0", "0", "1", "0", "0", "0", "0"];
    assert_eq!(codes, expected, "{stdout}{stderr}");
}
