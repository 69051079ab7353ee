//! Diagnoses servers for `Store::diagnose`.

use std::borrow::Borrow;
use std::time::Duration;

use super::Server;
use crate::base::erased::{boxed, join_all};
use crate::builtin::redis::operations::diagnose::Replication;
use crate::store::Finding;

impl Server {
    /// Returns the findings about this server. In a Redlock, an unreachable server is only a
    /// warning.
    pub(crate) async fn findings(&self, timeout: Duration) -> Vec<Finding> {
        let setup = &self.pool.connector.endpoint.setup;
        let in_redlock = setup.in_redlock;
        let replication = match setup.config.acks() {
            _ if in_redlock => Replication::Quorum,
            0 if setup.confirms_locks => Replication::Sentinel,
            acks => Replication::Acks(acks),
        };

        let fix = "start the server, or check the network";
        let mut findings = match self.connection().await {
            Ok(connection) => {
                let mut findings = connection.diagnose(replication, timeout).await;
                let has_queue = !in_redlock && !connection.identity().is_bare();
                findings.extend(self.pool.connector.diagnose(has_queue).await);
                findings
            }
            Err(error) if in_redlock => {
                vec![Finding::warning("connection", error.to_string(), fix)]
            }
            Err(error) => vec![Finding::error("connection", error.to_string(), fix)],
        };

        findings.push(self.pool.connector.transport());
        findings
    }

    /// Diagnoses several servers concurrently, and labels each finding with its server.
    pub(crate) async fn findings_of_all(
        servers: &[impl Borrow<Server>],
        timeout: Duration,
    ) -> Vec<Finding> {
        let of_one = async |server: &Server| {
            let named = |finding| Finding {
                server: Some(server.address().to_owned()),
                ..finding
            };
            server
                .findings(timeout)
                .await
                .into_iter()
                .map(named)
                .collect::<Vec<_>>()
        };

        let all: Vec<_> = servers
            .iter()
            .map(Borrow::borrow)
            .map(|it| boxed(of_one(it)))
            .collect();
        join_all(all).await.concat()
    }
}
