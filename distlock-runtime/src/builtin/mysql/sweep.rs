//! Tracks how far the sweep for expired records has progressed through the keys of a prefix.
//!
//! Each process starts at a random key, because it may exit after sweeping only one page. A *pass*
//! stops at whichever key was last when the pass began, and the next pass starts at the first key.
//! Without this bound, a pass might never finish while new keys are being added in ascending order.
//!
//! SQL can't pick a random row without a scan. Instead, [`Position::random`] repeatedly splits the
//! key range and keeps a random half, until the range fits in one page. Each split takes one query
//! on the primary key.

use super::connection::Rows;
use super::sql::literal;
use crate::base::erased::sort_by;
use crate::builtin::Result;

/// The number of rows that one page of a search scans.
pub(super) const PAGE_ROWS: usize = 1_000;

/// The maximum number of times that `Position::random` splits the key range.
const MAX_STEPS: usize = 32;

/// A byte that never occurs in UTF-8, and sorts after every key.
const END: u8 = 0xff;

/// A position in the sweep. The default is the start of a pass.
#[derive(Clone, Default)]
pub(super) struct Position {
    /// The next page starts after this key.
    pub(super) after: Vec<u8>,
    /// The key at which this pass stops. It is looked up after the first full page.
    last: Option<Vec<u8>>,
}

impl Position {
    /// Returns a random position. `prefix` is an SQL literal, and `query` runs SQL.
    pub(super) async fn random<F: Future<Output = Result<Rows>>>(
        prefix: &str,
        query: impl Fn(String) -> F,
    ) -> Result<Position> {
        let (mut after, mut until) = (Vec::new(), vec![END]);
        for _ in 0..MAX_STEPS {
            let keys = select(prefix, &after, &until);
            let sql = format!(
                "({keys} LIMIT 1) UNION ALL ({keys} LIMIT 1 OFFSET {PAGE_ROWS}) \
                 UNION ALL ({keys} DESC LIMIT 1)"
            );
            let mut found = query(sql).await?.concat();
            sort_by(&mut found, Ord::cmp);

            let [first, _, last] = &found[..] else { break };
            if fastrand::bool() {
                after = middle(first, last);
            } else {
                until = middle(first, last);
            }
        }

        Ok(Position { after, last: None })
    }

    /// Returns the position after a page. `end` is the page's last key, if the page was full.
    pub(super) async fn next<F: Future<Output = Result<Rows>>>(
        self,
        end: Option<Vec<u8>>,
        prefix: &str,
        query: impl Fn(String) -> F,
    ) -> Result<Position> {
        let Some(after) = end else {
            return Ok(Position::default());
        };

        let mut last = self.last;
        if last.is_none() {
            let sql = format!("{} DESC LIMIT 1", select(prefix, &[], &[END]));
            last = query(sql).await?.concat().pop();
        }

        if last.as_ref().is_some_and(|last| after < *last) {
            Ok(Position { after, last })
        } else {
            Ok(Position::default())
        }
    }
}

/// Returns a query for the keys in a range. The query ends with `ORDER BY name`, so that callers
/// can append `DESC` or `LIMIT`.
fn select(prefix: &str, after: &[u8], until: &[u8]) -> String {
    format!(
        "SELECT name FROM distlock_records WHERE prefix = {prefix} AND name > {} AND name <= {} \
         ORDER BY name",
        literal(after),
        literal(until)
    )
}

/// Returns a split point that sorts at or after `first`, and before `last`.
fn middle(first: &[u8], last: &[u8]) -> Vec<u8> {
    let mut middle = Vec::new();
    for (&low, &high) in first.iter().zip(last) {
        middle.push(low.midpoint(high));
        if low != high {
            middle.push(END);
            break;
        }
    }
    middle
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_midpoint_lies_between_two_keys() {
        for (first, last) in [
            ("a", "z"),
            ("az", "b"),
            ("a", "a\0"),
            ("k:19", "k:2"),
            ("z", "ä"),
        ] {
            let range = first.as_bytes()..last.as_bytes();
            assert!(
                range.contains(&&middle(range.start, range.end)[..]),
                "{first}"
            );
        }
    }
}
