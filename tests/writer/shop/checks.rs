//! Checks that this version understands each part that another version has written.

use std::future::ready;
use std::time::SystemTime;

use distlock::JobOutcome::{Failed, Succeeded};
use distlock::{JobStatus, LockError, LockManager, LockRequest, Mode};

use super::marks::{self, Error};
use super::{MINUTE, Part, http, jobs, once, results, signed};

/// Checks the parts that `author` has written.
pub(crate) async fn check(locks: &LockManager, parts: &[&str], author: &str) {
    let data = Data { locks, author };
    for part in parts {
        let check: Part<'_> = match part.split_once('=').unwrap_or((part, "")) {
            ("results", _) => Box::pin(data.results_are_replayed()),
            ("long-result", _) => Box::pin(data.a_long_result_is_replayed()),
            ("long-keys", _) => Box::pin(data.a_long_list_of_keys_is_compared()),
            ("once", _) => Box::pin(data.parameters_are_compared()),
            ("stacks", _) => Box::pin(data.stacked_and_nested_calls_are_replayed()),
            ("marks", _) => Box::pin(data.failed_attempts_keep_their_outcome()),
            ("checked-mark", _) => Box::pin(data.a_checked_attempt_runs_again()),
            ("crashes", _) => Box::pin(data.crashed_attempts_are_recovered()),
            ("job", _) => Box::pin(data.a_job_keeps_its_history()),
            ("paused-job", _) => Box::pin(data.a_job_stays_paused()),
            ("cron-job", _) => Box::pin(data.a_cron_job_keeps_its_schedule()),
            ("response", _) => Box::pin(data.a_response_is_replayed("receipt")),
            ("stream", _) => Box::pin(data.a_response_is_replayed("stream")),
            ("ticket", ticket) => Box::pin(data.a_suspended_lock_resumes(ticket)),
            ("lock", _) => Box::pin(data.a_held_lock_excludes()),
            ("shared-locks", _) => Box::pin(data.readers_and_permits_are_counted()),
            _ => panic!("unknown part: {part}"),
        };
        locks.scope(check).await;
    }
}

struct Data<'a> {
    locks: &'a LockManager,
    author: &'a str,
}

impl Data<'_> {
    /// Returns the result that the other version has saved.
    fn saved(&self, what: impl std::fmt::Display) -> String {
        format!("{what} by {}", self.author)
    }

    async fn results_are_replayed(&self) {
        assert_eq!(results::pay(1, 1200).await.unwrap(), self.saved(1200));
        assert_differs(results::pay(1, 1201).await);

        assert_eq!(results::transfer(2, 1, 300).await.unwrap(), self.saved(300));
        assert_differs(results::transfer(2, 3, 300).await);

        let coupon = results::redeem(results::CODE).await;
        assert_eq!(coupon.unwrap(), self.saved(results::CODE));

        let stock = results::count_stock().await;
        let is_unreadable = matches!(stock, Err(LockError::UnreadableResult { .. }));
        assert!(is_unreadable, "{stock:?}");
    }

    async fn a_long_result_is_replayed(&self) {
        let expected = self.saved("x".repeat(results::LONG));
        assert_eq!(results::export().await.unwrap(), expected);
    }

    async fn a_long_list_of_keys_is_compared(&self) {
        let picked = results::pick(self.locks, 260).await;
        assert_eq!(picked.unwrap(), self.saved(260));
        assert_differs(results::pick(self.locks, 261).await);
    }

    async fn parameters_are_compared(&self) {
        let plan = once::subscribe(1, 900, None, 4242, 123).await;
        assert_eq!(plan.unwrap(), self.saved(900));

        assert_differs(once::subscribe(1, 901, None, 4242, 123).await);
        assert_differs(once::subscribe(1, 900, Some(5), 4242, 123).await);
        assert_differs(once::subscribe(1, 900, None, 4242, 124).await);
    }

    async fn stacked_and_nested_calls_are_replayed(&self) {
        assert_eq!(once::ship(1, 7).await.unwrap(), self.saved("shipped"));
        assert_eq!(once::print_label(1).await.unwrap(), self.saved("printed"));
    }

    async fn failed_attempts_keep_their_outcome(&self) {
        let refund = |id| marks::refund(id, Ok(()));
        let resolved = refund(marks::RESOLVED).await;
        assert_eq!(resolved.unwrap(), self.saved("resolved"));
        assert_eq!(refund(marks::DECLINED).await.unwrap(), signed("refunded"));

        let retry = refund(marks::IN_DOUBT).await;
        let is_in_doubt = matches!(retry, Err(Error::Lock(LockError::InDoubt { .. })));
        assert!(is_in_doubt, "{retry:?}");

        let doubts = self.locks.doubts("refund:").await.unwrap();
        let [doubt] = &doubts[..] else {
            panic!("expected one key in doubt: {doubts:?}");
        };
        assert_eq!((&*doubt.key, &*doubt.owner), ("refund:1", "shop-1"));
        assert!(doubt.ended.is_some(), "{doubt:?}");

        assert!(self.locks.resolve(&doubt.key, &"by hand").await.unwrap());
        assert_eq!(refund(marks::IN_DOUBT).await.unwrap(), "by hand");
    }

    async fn a_checked_attempt_runs_again(&self) {
        let key = format!("charge:{}", marks::CHECKED);
        assert!(self.locks.doubt(key).await.unwrap().is_none());

        let retry = marks::charge(marks::CHECKED, 500, Box::pin(ready(Ok(())))).await;
        assert_eq!(retry.unwrap(), signed("charged"));
    }

    async fn crashed_attempts_are_recovered(&self) {
        let recover = async |id, expected| {
            // A key isn't in doubt until the lease of the crashed attempt has expired.
            let key = format!("charge:{id}");
            let guard = self.locks.lock(&key).wait(10 * MINUTE).acquire().await;
            guard.unwrap().release().await.unwrap();

            let doubt = self.locks.doubt(key).await.unwrap().unwrap();
            assert_eq!(doubt.owner, "shop-1");

            let retry = marks::charge(id, 500, Box::pin(ready(Ok(())))).await;
            assert_eq!(retry.unwrap(), signed(expected));
        };
        tokio::join!(
            recover(marks::ARRIVED, "found"),
            recover(marks::LOST, "charged")
        );
    }

    async fn a_job_keeps_its_history(&self) {
        let job = self.locks.job_status("report").await.unwrap().unwrap();
        assert_eq!(job.schedule, "every 2s");
        assert_eq!(job.last_error, Some(self.saved("no paper")));
        assert!(job.last_success.is_some(), "{job:?}");

        let last_due = job.last_due.unwrap();
        let has_failure = |job: &JobStatus| {
            let mut runs = job.history.iter();
            runs.any(|run| (run.due, run.outcome) == (last_due, Failed))
        };
        assert!(has_failure(&job), "{job:?}");

        // If this machine's clock is behind the writer's, the next run may be far away.
        if SystemTime::now() < last_due {
            return;
        }
        let has_run = |job: &JobStatus| job.last_error.is_none() && job.last_due > Some(last_due);
        let later = jobs::run_until(self.locks, "report", jobs::often(), || Ok(()), has_run).await;
        let mut new_runs = later.history.iter().filter(|run| run.due > last_due);
        assert!(new_runs.any(|run| run.outcome == Succeeded), "{later:?}");
        assert!(has_failure(&later), "{later:?}");
    }

    async fn a_job_stays_paused(&self) {
        let jobs = self.locks.jobs("").await.unwrap();
        let keys: Vec<_> = jobs.iter().map(|job| &*job.key).collect();
        assert_eq!(keys, ["cleanup", "payroll", "report"]);

        let job = &jobs[0];
        let pause = job.pause.as_ref().unwrap();
        assert_eq!((&*pause.owner, pause.until), ("shop-1", None));
        let mut successes = job.history.iter().filter(|run| run.outcome == Succeeded);
        let is_timed = successes.any(|run| run.owner.is_some() && run.duration.is_some());
        assert!(is_timed, "{job:?}");

        assert!(self.locks.resume_job("cleanup").await.unwrap());
    }

    async fn a_cron_job_keeps_its_schedule(&self) {
        let job = self.locks.job_status("payroll").await.unwrap().unwrap();
        assert_eq!(job.schedule.to_lowercase(), "0 2 * * mon in europe/zurich");
        assert!(job.next_due.is_some(), "{job:?}");
    }

    async fn a_response_is_replayed(&self, key: &'static str) {
        let response = http::post(self.locks, key, 1200).await;
        assert_eq!(response.body(), &self.saved(key));
        assert_eq!(response.status(), 201);
        assert_eq!(response.headers()["location"], "/payments/7");

        assert_eq!(http::post(self.locks, key, 1201).await.status(), 422);
    }

    async fn a_suspended_lock_resumes(&self, ticket: &str) {
        let seat = || self.locks.lock("seat:12A");
        assert_busy(seat()).await;

        let guard = seat().resume(ticket).acquire().await.unwrap();
        guard.release().await.unwrap();
        let _guard = seat().acquire().await.unwrap();
    }

    async fn a_held_lock_excludes(&self) {
        let status = self.locks.status("held:exclusive").await.unwrap();
        assert_eq!(status.holders[0].owner, "shop-1");
        assert_busy(self.locks.lock("held:exclusive")).await;
    }

    async fn readers_and_permits_are_counted(&self) {
        let lock = |key| self.locks.lock(key);
        assert_busy(lock("held:exclusive").mode(Mode::Read)).await;

        let _reader = lock("held:read").mode(Mode::Read).acquire().await.unwrap();
        let _permit = lock("held:permits").permits(2).acquire().await.unwrap();
        assert_busy(lock("held:permits").permits(2)).await;

        let status = self.locks.status("held:read").await.unwrap();
        assert_eq!(status.holders.len(), 2, "{status:?}");
    }
}

#[track_caller]
fn assert_differs(answer: Result<String, LockError>) {
    let error = answer.unwrap_err();
    let differs = matches!(error, LockError::DifferentRequest { .. });
    assert!(differs, "{error:?}");
}

async fn assert_busy(request: LockRequest) {
    let error = request.acquire().await.unwrap_err();
    assert!(error.is_busy(), "{error:?}");
}
