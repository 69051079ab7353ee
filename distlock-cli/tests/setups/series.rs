//! Defines common command sequences that the tests for every store can reuse.

use std::time::Duration;

use harness::dns::MovingName;

use crate::row::Row;

/// How long to wait after pointing a host name at another server. This is the sum of the DNS
/// refresh interval, the lock's `ttl` and a safety margin.
const AFTER_A_MOVE: Duration = Duration::from_secs(5 + 9 + 3);

const PAY: &str = "run paid --idempotent 1h JOB";

impl Row<'_> {
    /// Exercises every feature. Use this for a setup that might break only one of them.
    pub(crate) async fn use_everything(&self) {
        self.lock().await;
        self.run("run shared --read JOB").await;
        self.run("run limited --permits 2 JOB").await;
        self.save_and_forget().await;
        self.mark_and_resolve().await;
        self.doctor().await;
        // Run `status` before `schedule`. Soon after `schedule` exits, the job becomes overdue and
        // `status` would report it.
        self.run("status").await;
        self.schedule("schedule report --every 1s JOB").await;
        self.look_for("list --jobs", "report").await;
    }

    /// Acquires a lock, saves a result and replays it. Use this to test a name or a URL.
    pub(crate) async fn use_briefly(&self) {
        self.run_twice(PAY).await;
    }

    /// Checks that the URL, the variable and the flag name the same prefix, and can't disagree.
    /// `separator` is what the row's URL needs before another parameter.
    pub(crate) async fn use_a_prefix_in_each_place(&self, separator: char) {
        let url = format!("--url $URL{separator}prefix=shop");
        self.run(&format!("{url} migrate")).await;
        for start in [
            &url,
            "DISTLOCK_STORE_PREFIX=shop",
            "--store-prefix shop",
            &format!("{url} --store-prefix other"),
        ] {
            self.run(&format!("{start} {PAY}")).await;
        }
    }

    /// Holds a lock while other commands try to acquire it, wait for it and list it.
    pub(crate) async fn lock(&self) {
        let holder = self.start("run held HOLD").await;
        self.run("run held JOB").await;
        let waiter = self.spawn("run held --wait 10m JOB");
        self.look_for("list", "held").await;
        self.end(holder).await;
        self.end(waiter).await;
    }

    pub(crate) async fn save_and_forget(&self) {
        self.run_twice(PAY).await;
        self.look_for("show paid --result --json", "record").await;
        self.run("forget paid").await;
        self.run(PAY).await;
    }

    pub(crate) async fn mark_and_resolve(&self) {
        let decline = "run declined --idempotent 1h --at-most-once JOB 3";
        self.run_twice("run charged --idempotent 1h --at-most-once JOB")
            .await;
        self.run_twice(decline).await;
        self.look_for("list --in-doubt", "declined").await;
        self.run("resolve declined null").await;
        self.run(decline).await;
    }

    /// Reads back the data that [`Self::use_briefly`] saved. Use this to test a store that is out
    /// of space, or a read-only user.
    pub(crate) async fn inspect(&self) {
        self.run("list").await;
        self.run("list --in-doubt").await;
        self.look_for("show paid --result --json", "record").await;
        self.run(PAY).await;
        self.run("status").await;
    }

    /// Holds a lock while the host name in the URL is switched to a read-only replica. The original
    /// primary stays healthy, and the replica can't grant locks.
    pub(crate) async fn hold_during_move(mut self, name: &MovingName) {
        for (variable, value) in name.environment() {
            self = self.env(variable, &value);
        }
        let holder = self.start("run moved --ttl 9s HOLD").await;
        name.move_to_second();
        // Use a fixed sleep, because we expect the lock to stay held and so have no event to wait
        // for.
        tokio::time::sleep(AFTER_A_MOVE).await;
        self.end(holder).await;
    }
}
