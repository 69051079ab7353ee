//! Tests that the file store works with a low file descriptor limit and a strict umask, both of
//! which a process inherits from its parent.

use futures_util::future::try_join_all;
use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit, umask};

use super::*;
use crate::calls::SHORT_TTL;

/// Runs as a child process: makes many calls with a low file descriptor limit, then holds locks
/// while no descriptors are free.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn work_within_limits(arguments: &[&str]) {
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: Some(256),
            ..getrlimit(Resource::Nofile)
        },
    )
    .unwrap();
    umask(Mode::from_raw_mode(0o777));
    let locks = connect(arguments[0]).await;
    for (calls, keys) in [(64, 4), (64, 4), (1, 256), (1, 256)] {
        let call = |call| {
            locks
                .lock_all((0..keys).map(|key| format!("{call}:{key}")))
                .fencing_token(true)
        };
        try_join_all((0..calls).map(|number| call(number).run(async { Ok::<_, LockError>(()) })))
            .await
            .unwrap();
    }
    let plain = hold(locks.lock("plain").ttl(SHORT_TTL)).await;
    let fenced = hold(locks.lock("fenced").ttl(SHORT_TTL).fencing_token(true)).await;
    let mut files = Vec::new();
    // Use up every free file descriptor for longer than the ttl, so that the locks only survive if
    // they are renewed in the meantime.
    for _ in 0..12 {
        files.extend(std::iter::from_fn(|| File::open("/").ok()));
        tokio::time::sleep(SHORT_TTL / 10).await;
    }
    plain.release().await.unwrap();
    fenced.release().await.unwrap();
}

#[tokio::test]
#[ignore = "races a clock"]
async fn calls_succeed_with_a_low_descriptor_limit_and_a_strict_umask() {
    let folder = Folder::new();
    let ended = Child::spawn("file: work within limits", &[&(folder.url() + "/below")])
        .await
        .wait()
        .await;
    assert!(ended.status.success(), "{}", ended.output);
    let (root, file) = (folder.root(), folder.files("below").remove(0));
    let modes = [&root, &root.join("below"), file.parent().unwrap(), &file]
        .map(|path| path.metadata().unwrap().mode() & 0o777);
    assert_eq!(modes, [0o755, 0o700, 0o700, 0o600]);
}
