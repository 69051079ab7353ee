//! Queries a server's identity, so that servers can be told apart and ranked.

use futures_util::future::join4;
use tokio_postgres::{Client, Row};

use crate::base::erased::boxed;

/// The identity of a running server. A field is `None` if our user doesn't have permission to read
/// it, or if a managed service doesn't support the SQL function that provides it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Server {
    /// When the server started. This is the same through every pooler and address, and it doesn't
    /// change when a standby is promoted.
    pub(super) started: Option<i64>,
    /// The system identifier, which a primary shares with its physical standbys.
    pub(super) system: Option<i64>,
    /// The timeline ID, which increases with each promotion.
    pub(super) timeline: Option<i64>,
}

/// A server that has answered at one address.
#[derive(Clone)]
pub(super) struct Sighting {
    /// The address, as it appears in messages.
    pub(super) label: String,
    pub(super) server: Server,
    pub(super) is_writable: bool,
    /// A checksum of a primary's WAL senders or a standby's WAL receiver, if there are any.
    pub(super) replication: Option<i64>,
}

impl Sighting {
    /// Queries a server's identity in one round trip. The queries are separate, so that a
    /// permission error in one query doesn't fail the rest.
    pub(super) async fn read(client: &Client, label: String) -> Sighting {
        let query = |sql| boxed(async move { client.query_typed(sql, &[]).await.ok()?.pop() });
        let (start, timeline, control, replication) = join4(
            query(include_str!("../../sql/server_start.sql")),
            query(include_str!("../../sql/server_timeline.sql")),
            query(include_str!("../../sql/server_control.sql")),
            query(include_str!("../../sql/server_replication.sql")),
        )
        .await;

        let number = |row: &Option<Row>, column: usize| row.as_ref()?.try_get(column).ok();
        let server = Server {
            started: number(&start, 1),
            system: number(&control, 0),
            timeline: number(&timeline, 0).or(number(&control, 1)),
        };
        Sighting {
            label,
            server,
            is_writable: !start.is_some_and(|row| matches!(row.try_get(0), Ok(true))),
            replication: number(&replication, 0),
        }
    }

    pub(super) fn is_streaming_standby(&self) -> bool {
        !self.is_writable && self.replication.is_some()
    }

    /// Returns whether this is another writable server, or one on a later timeline.
    pub(super) fn is_rival_of(&self, primary: &Sighting) -> bool {
        self.is_writable && !self.server.is(primary.server) || self.is_ahead_of(primary)
    }

    /// Returns whether this server is on a later timeline of the same cluster.
    pub(super) fn is_ahead_of(&self, other: &Sighting) -> bool {
        let (ours, theirs) = (self.server, other.server);
        ours.system == theirs.system && theirs.timeline.is_some() && ours.timeline > theirs.timeline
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
}
