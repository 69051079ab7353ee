//! Messages about a job that couldn't be found or triggered.

use std::fmt::{self, Formatter};

use crate::base::text::OneLine;
use crate::types::advice::Advice;

pub(super) fn unknown(f: &mut Formatter<'_>, key: &str) -> fmt::Result {
    write!(
        f,
        "no job has the key `{}`; check the key, and make sure that you are using the same store \
         and prefix as the service that runs the job",
        OneLine(key)
    )
}

pub(super) fn no_replica(f: &mut Formatter<'_>, key: &str, polls: bool) -> fmt::Result {
    let key = OneLine(key);
    if !polls {
        return write!(
            f,
            "the job `{key}` can't be triggered, because its replicas have turned {} off; set a \
             polling interval on those replicas",
            Advice::TriggerPoll
        );
    }

    write!(
        f,
        "no replica has started the job `{key}`, so the trigger was withdrawn; check that a \
         replica is running"
    )
}
