//! Tells the `distlock` command what a log event is about, so that it can choose which ones to show.
//!
//! An event's topic follows from its level and its fields. The rules are here, next to the events,
//! so that a change to an event's fields can keep them true.

use tracing::{Level, Metadata};

/// What one of distlock's log events is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogTopic {
    /// A lock was lost.
    LostLock,
    /// Something has failed, was skipped, or is set up wrongly.
    Problem,
    /// Any other warning, such as one about a busy lock.
    Warning,
    /// A job has been scheduled.
    JobIsScheduled,
    /// The normal progress of a call or a job.
    Progress,
}

impl LogTopic {
    /// Returns the topic of `event`, or `None` if it isn't one of distlock's events.
    #[must_use]
    pub fn of(event: &Metadata<'_>) -> Option<LogTopic> {
        if !event.is_event() || event.target() != "distlock" {
            return None;
        }

        let has = |field| event.fields().field(field).is_some();
        let is_failed_request = has("result") && has("error");
        Some(match *event.level() {
            Level::ERROR if has("held_for") => LogTopic::LostLock,
            Level::ERROR => LogTopic::Problem,
            Level::WARN if has("advice") || has("skipped") || is_failed_request => {
                LogTopic::Problem
            }
            Level::WARN => LogTopic::Warning,
            _ if has("next_due") => LogTopic::JobIsScheduled,
            _ => LogTopic::Progress,
        })
    }
}
