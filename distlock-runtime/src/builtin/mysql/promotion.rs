//! Uses global transaction IDs (GTIDs) to detect that a MariaDB replica has been promoted.
//!
//! If a second host is writable, it may be a promoted replica, or just a replica that doesn't have
//! `read_only` set. We treat it as promoted if it has stopped replicating from the first host and
//! has since committed its own transactions. Any user can read the variables that show this. MySQL
//! doesn't have these variables.

use super::connection::Connection;

const STATE: &str = "SELECT @@server_id, @@gtid_slave_pos, @@gtid_binlog_pos; \
    SHOW GLOBAL STATUS LIKE 'Slaves_running'";

/// A server's replication state.
pub(super) struct Replication {
    server_id: u64,
    /// The last transaction of each domain that the server received as a replica.
    received: Vec<Gtid>,
    /// The last transaction of each domain in the server's binary log.
    logged: Vec<Gtid>,
    is_replicating: bool,
}

struct Gtid {
    domain: u64,
    origin: u64,
    sequence: u64,
}

impl Replication {
    /// Returns `None` if the server isn't MariaDB, or the query fails.
    pub(super) async fn read(connection: &mut Connection) -> Option<Replication> {
        let sets = connection.query(STATE.to_owned()).await.ok()?;
        let cell = |set: usize, column: usize| {
            str::from_utf8(sets.get(set)?.rows.first()?.get(column)?).ok()
        };

        Some(Replication {
            server_id: cell(0, 0)?.parse().ok()?,
            received: gtids(cell(0, 1)?),
            logged: gtids(cell(0, 2)?),
            is_replicating: cell(1, 1)? != "0",
        })
    }

    /// Returns whether this server was a replica of `other`, and has been promoted since.
    pub(super) fn has_replaced(&self, other: &Replication) -> bool {
        let has_diverged = |last: &Gtid| {
            let is_later = |it: &Gtid| it.domain == last.domain && it.sequence > last.sequence;
            let is_own_and_later = |it: &Gtid| it.origin == self.server_id && is_later(it);

            // The last condition checks that `other` hasn't become the primary again. If it had, it
            // would have replicated this server's later transactions first.
            last.origin == other.server_id
                && self.logged.iter().any(is_own_and_later)
                && !other.received.iter().any(is_later)
        };
        !self.is_replicating && self.received.iter().any(has_diverged)
    }
}

/// Parses a list such as `0-1-42,7-2-9`.
fn gtids(list: &str) -> Vec<Gtid> {
    let parse = |text: &str| {
        let mut numbers = text.trim().split('-').map(|number| number.parse().ok());
        Some(Gtid {
            domain: numbers.next()??,
            origin: numbers.next()??,
            sequence: numbers.next()??,
        })
    };
    list.split(',').filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(server_id: u64, received: &str, logged: &str) -> Replication {
        Replication {
            server_id,
            received: gtids(received),
            logged: gtids(logged),
            is_replicating: false,
        }
    }

    #[test]
    fn a_server_is_promoted_only_if_it_has_later_transactions_of_its_own() {
        let primary = server(1, "", "0-1-50");
        assert!(server(2, "0-1-40", "0-2-41").has_replaced(&primary));

        assert!(!server(2, "0-1-40", "").has_replaced(&primary));
        assert!(!server(2, "0-1-40", "0-2-30").has_replaced(&primary));
        assert!(!server(2, "0-3-40", "0-2-41").has_replaced(&primary));
        assert!(!server(2, "", "0-2-41").has_replaced(&primary));
    }

    #[test]
    fn after_a_failback_only_the_last_promotion_counts() {
        let (first, second) = (server(1, "0-2-60", "0-1-70"), server(2, "0-1-40", "0-2-65"));
        assert!(first.has_replaced(&second));
        assert!(!second.has_replaced(&first));
    }
}
