//! Represents the periods in which the machine stalled. These periods extend the checks' time
//! limits.

use std::time::Duration;

use crate::timestamp::Timestamp;

/// An interval in which a runnable thread got no CPU time, or the Kubernetes API server was too
/// slow to handle a simple write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stall {
    pub(crate) from: Timestamp,
    pub(crate) to: Timestamp,
}

impl Stall {
    /// Formats the stall as a journal line, without the leading timestamp and `who` fields.
    pub(crate) fn line(self) -> String {
        format!("stall {} {}", self.from, self.to)
    }

    /// Parses the fields of a `stall` line.
    pub(crate) fn read(text: &str) -> Option<Stall> {
        let (from, to) = text.split_once(' ')?;
        Some(Stall {
            from: from.parse().ok()?,
            to: to.parse().ok()?,
        })
    }

    /// Sorts stalls, and merges those that overlap, so that no time is counted twice.
    pub(crate) fn merge(mut stalls: Vec<Stall>) -> Vec<Stall> {
        stalls.sort_by_key(|stall| stall.from);
        stalls.dedup_by(|next, merged| {
            let overlaps = next.from <= merged.to;
            if overlaps {
                merged.to = merged.to.max(next.to);
            }
            overlaps
        });
        stalls
    }

    pub(crate) fn length(self) -> Duration {
        self.to - self.from
    }

    /// Returns how much of the stall lies between `from` and `to`.
    pub(crate) fn within(self, from: Timestamp, to: Timestamp) -> Duration {
        self.to
            .min(to)
            .saturating_duration_since(self.from.max(from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_stalls_are_merged() {
        let stall = |(from, to)| Stall {
            from: Timestamp::from_nanos(from),
            to: Timestamp::from_nanos(to),
        };
        let stalls = [(40, 50), (10, 30), (15, 20), (25, 35)].map(stall);
        assert_eq!(Stall::merge(stalls.into()), [(10, 35), (40, 50)].map(stall));
    }
}
