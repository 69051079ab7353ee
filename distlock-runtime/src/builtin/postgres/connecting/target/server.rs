//! Queries a server's identity, so that servers can be told apart and ranked.

use std::cmp::Ordering;

use futures_util::future::join3;
use tokio_postgres::{Client, Row};

use crate::base::erased::boxed;

/// The identity of a running server. A field is `None` if our user doesn't have permission to read
/// it, or if a managed service doesn't support the SQL function that provides it.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Server {
    /// When the server started. This is the same through every pooler and address, and it doesn't
    /// change when a standby is promoted.
    pub(super) started: Option<i64>,
    /// The system identifier, which a primary shares with its physical standbys.
    pub(super) system: Option<i64>,
    /// The timeline ID, which increases with each promotion.
    pub(super) timeline: Option<i64>,
}

/// The identity and read-only status that a server reports after login.
#[derive(Clone, Copy, Default)]
pub(super) struct Introduction {
    pub(super) server: Server,
    pub(super) is_read_only: bool,
}

impl Introduction {
    /// Queries a server's identity in one round trip. The queries are separate, so that a
    /// permission error in one query doesn't fail the rest.
    pub(super) async fn read(client: &Client) -> Introduction {
        let query = |sql| boxed(async move { client.query_typed(sql, &[]).await.ok()?.pop() });
        let (start, timeline, control) = join3(
            query(include_str!("../../sql/server_start.sql")),
            query(include_str!("../../sql/server_timeline.sql")),
            query(include_str!("../../sql/server_control.sql")),
        )
        .await;

        let number = |row: &Option<Row>, column: usize| row.as_ref()?.try_get(column).ok();
        let server = Server {
            started: number(&start, 1),
            system: number(&control, 0),
            timeline: number(&timeline, 0).or(number(&control, 1)),
        };
        Introduction {
            server,
            is_read_only: start.is_some_and(|row| matches!(row.try_get(0), Ok(true))),
        }
    }
}

impl Server {
    /// Returns whether `self` and `other` describe the same running server.
    pub(super) fn is(self, other: Server) -> bool {
        match (self.started, other.started) {
            (Some(ours), Some(theirs)) => ours == theirs,
            _ => self == other,
        }
    }

    /// Returns whether this server is on a later timeline of the same cluster.
    pub(super) fn is_ahead_of(self, other: Server) -> bool {
        self.compare_timelines(other) == Some(Ordering::Greater)
    }

    /// Compares the timelines. Returns `None` if one is unknown, or if the servers belong to
    /// unrelated clusters.
    pub(super) fn compare_timelines(self, other: Server) -> Option<Ordering> {
        let order = self.timeline?.cmp(&other.timeline?);
        (self.system == other.system).then_some(order)
    }
}
