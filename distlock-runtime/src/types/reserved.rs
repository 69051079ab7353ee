//! The keys that distlock reserves for its own records, which share a namespace with the
//! application's keys.
//!
//! Keys are often built from user input, so they must not be able to refer to these records. There
//! are two kinds of reserved key:
//!
//! - A key that ends in one of the [`SUFFIXES`] is always rejected. Templates percent-encode `%`,
//!   so only a manually built key can have such a suffix.
//! - A job's records are named `<job>@..`. Applications also use `@` in their own keys, so a key of
//!   this form is rejected only if the job exists (see `call/acquire/job_records.rs`).

use crate::store::MARK_SUFFIX;

/// The suffix of the key that each job saves so that it can be found when jobs are listed.
pub(crate) const JOB_SUFFIX: &str = "%distlock.job";

const SUFFIXES: [&str; 3] = [MARK_SUFFIX, JOB_SUFFIX, "%distlock.triggers"];

/// Returns the reserved suffix that `key` ends in, if any.
pub(super) fn suffix_of(key: &str) -> Option<&'static str> {
    SUFFIXES.into_iter().find(|suffix| key.ends_with(suffix))
}

/// If `key` looks like the key of a job's state or of one of its runs, returns that job's key.
#[cfg(feature = "idempotent")]
pub(crate) fn job_of(key: &str) -> Option<&str> {
    let (job, record) = key.rsplit_once('@')?;
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());

    // A run's key contains a Unix timestamp, which has 10 digits in seconds or 13 in milliseconds.
    let (time, attempt) = record.split_once('/').unwrap_or((record, "1"));
    let is_run = matches!(time.len(), 10 | 13) && is_number(time) && is_number(attempt);

    (is_run || matches!(record, "status" | "copy")).then_some(job)
}

#[cfg(all(test, feature = "idempotent"))]
mod tests {
    use super::job_of;

    #[test]
    fn only_the_names_of_job_records_have_a_job() {
        for record in [
            "status",
            "copy",
            "1798761600",
            "1798761600/2",
            "1798761600123",
        ] {
            assert_eq!(job_of(&format!("a@b@{record}")), Some("a@b"), "{record}");
        }
        for key in [
            "status",
            "a@status.org",
            "a@2027",
            "a@491511234567",
            "a@1798761600/",
            "a@status@b",
        ] {
            assert_eq!(job_of(key), None, "{key}");
        }
    }
}
