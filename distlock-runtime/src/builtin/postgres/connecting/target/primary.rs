//! Keeps all connections on one primary when a URL leads to several addresses.
//!
//! This applies when the URL has several hosts, or a host has several addresses. A URL with a
//! single address never uses this module.
//!
//! A `survey` logs in to every address, and an `election` uses the answers to pick the *chosen*
//! server. This happens in three situations:
//!
//! 1. When the first connection is opened.
//! 2. When the chosen server doesn't accept a new connection promptly, or is no longer writable.
//! 3. When a *check* finds another writable server or a later timeline.
//!
//! Checks are needed because a standby can be promoted without breaking any of our connections.
//! Every [`CHECK_PERIOD`], a request starts a check of the other addresses. An idle store doesn't
//! run checks, so its next request waits for one.
//!
//! # Invariants
//!
//! - Only connections to the chosen server are handed out. When the choice changes, all earlier
//!   connections are treated as closed.
//! - No server is chosen while there are two writable servers that can't be ranked.

use std::future::pending;
use std::mem::replace;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::select;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_postgres::Config;
use tracing::{error, info, warn};

use super::Target;
use super::election::{History, Outcome};
use super::server::{Server, Sighting};
use super::survey::{Endpoint, Survey};
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::base::sync::Mutex;
use crate::base::task;
use crate::builtin::Result;
use crate::builtin::net::dial::HEAD_START;
use crate::builtin::postgres::connecting::connection::Connection;

/// How often to check the other addresses for a new primary while the store is receiving requests.
const CHECK_PERIOD: Duration = Duration::from_secs(5);

/// The interval between checks if all addresses lead to the same server, as with a load balancer.
const ONE_SERVER_CHECK_PERIOD: Duration = Duration::from_secs(60);

/// If the check for a new primary is overdue by more than this, requests wait for it to finish.
const MAX_CHECK_DELAY: Duration = Duration::from_secs(2);

/// The maximum time that requests wait while we check for a new primary. The wait is limited
/// because the check might be running on a blocked runtime.
const MAX_CHECK_WAIT: Duration = Duration::from_secs(2);

/// How long a check waits for the other addresses before it also queries the chosen server.
const NEARBY_LOGIN: Duration = Duration::from_millis(50);

/// The interval at which the same conflict is logged again.
const REPORT_PERIOD: Duration = Duration::from_secs(30);

/// Tracks which server a store has chosen as its primary.
pub(super) struct Primary {
    /// When the next check for a new primary is due, in nanoseconds. No check is due before the
    /// first survey.
    next_check: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    history: History,
    /// The chosen server, and the endpoint that new connections try first.
    chosen: Option<(Sighting, Endpoint)>,
    /// When the latest check began, and a channel that closes when requests may stop waiting for it.
    check: Option<(Time, watch::Receiver<()>)>,
    /// The last conflict that was logged, and when.
    report: Option<(String, Time)>,
    /// Whether a server other than the chosen one has ever answered.
    has_seen_another: bool,
}

/// A URL's writable and unreachable addresses, for `doctor` to report.
#[derive(Default)]
pub(crate) struct Census {
    /// One address of each distinct server that accepts writes.
    pub(crate) writable: Vec<String>,
    pub(crate) unreachable: Vec<String>,
}

impl Primary {
    pub(super) fn new() -> Primary {
        Primary {
            next_check: Time::FAR_FUTURE.as_nanos().into(),
            state: Mutex::default(),
        }
    }

    /// Returns whether the URL has ever led to several addresses.
    pub(super) fn is_needed(&self) -> bool {
        self.next_check() != Time::FAR_FUTURE
    }

    pub(super) fn has_seen_another(&self) -> bool {
        self.state.lock().has_seen_another
    }

    fn next_check(&self) -> Time {
        Time::from_nanos(self.next_check.load(Ordering::Relaxed))
    }

    fn check_after(&self, delay: Duration) {
        let time = Time::after(delay).as_nanos();
        self.next_check.store(time, Ordering::Relaxed);
    }

    /// Schedules the next check after a survey.
    fn check_again(&self, survey: &Survey) {
        let is_chosen = |chosen: Server| survey.sightings.iter().all(|it| it.server.is(chosen));
        let has_one_server = survey.is_complete()
            && !survey.sightings.is_empty()
            && self
                .chosen()
                .is_some_and(|(chosen, _)| is_chosen(chosen.server));

        self.check_after(if has_one_server {
            ONE_SERVER_CHECK_PERIOD
        } else {
            CHECK_PERIOD
        });
    }

    fn chosen(&self) -> Option<(Sighting, Endpoint)> {
        self.state.lock().chosen.clone()
    }

    /// Logs a conflict between two servers, unless the same one was logged recently.
    fn report(&self, outcome: &Outcome<'_>, text: &str) {
        let mut state = self.state.lock();
        let is_recent = |(last, time): &(String, Time)| last == text && time.age() < REPORT_PERIOD;
        if state.report.as_ref().is_some_and(is_recent) {
            return;
        }
        state.report = Some((text.to_owned(), Time::now()));
        drop(state);

        if matches!(outcome, Outcome::Elected(_, Some(rival)) if !rival.is_writable) {
            warn!(target: "distlock", "{text}");
        } else {
            error!(target: "distlock", "{text}");
        }
    }
}

impl Target {
    /// Opens a connection to the chosen server. If that server doesn't accept the connection
    /// promptly, looks for the primary among all the addresses.
    pub(super) async fn connect_to_primary(self: &Arc<Self>, config: Config) -> Result<Connection> {
        let mut survey = Survey::new(self, config);

        if let Some((_, endpoint)) = self.primary.chosen() {
            survey.visit_only(&endpoint);
            let _ = timeout(HEAD_START, survey.finish()).await;

            // Read the chosen server again, because the choice may have changed during the login.
            let state = self.primary.state.lock();
            if let Some((chosen, _)) = &state.chosen
                && let Some((_, connection)) = survey.take(chosen.server)
            {
                return Ok(connection.in_current_term());
            }
        }

        self.hold_election(&mut survey).await
    }

    /// Extends a survey to all addresses, chooses a server, and returns the connection to it.
    async fn hold_election(&self, survey: &mut Survey) -> Result<Connection> {
        survey.visit_all();
        loop {
            let (sightings, is_complete) = (&survey.sightings, survey.is_complete());
            let state = &self.primary.state;
            let outcome = state.lock().history.elect(sightings, is_complete);
            let is_open = matches!(outcome, Outcome::Nobody | Outcome::Stale(..));
            if !is_open || !survey.advance().await {
                break;
            }
        }

        // If the chosen server was merely slow, leave the other addresses to the next check.
        let chosen = self.primary.chosen();
        if chosen.is_none_or(|(chosen, _)| survey.has_rival_of(&chosen)) {
            survey.settle().await;
        }
        let connection = self.choose(survey);

        if survey.is_finished() {
            self.primary.check_again(survey);
        } else {
            // Some servers haven't answered yet, so make the next check due immediately. A check
            // waits longer than this survey did, so it can find a server that is merely slow.
            self.primary.check_after(Duration::ZERO);
        }
        connection
    }

    /// Applies and reports the outcome of an election, and returns the connection to the winner.
    fn choose(&self, survey: &mut Survey) -> Result<Connection> {
        let sightings = survey.sightings.clone();
        let mut state = self.primary.state.lock();
        let outcome = state.history.elect(&sightings, survey.is_complete());

        let previous = state.chosen.clone().map(|(chosen, _)| chosen);
        let is_chosen = |server: Server| previous.as_ref().is_some_and(|it| it.server.is(server));
        let is_term_over = match outcome {
            // Keep the chosen server, because our open connections to it may still work.
            Outcome::Nobody => false,
            Outcome::Stale(former, _) => is_chosen(former.server),
            Outcome::Undecided(..) => true,
            Outcome::Elected(winner, _) => !is_chosen(winner.server),
        };
        if is_term_over {
            state.chosen = None;
            self.health.end_term();
        }

        let mut connection = None;
        if let Outcome::Elected(winner, _) = outcome {
            state
                .history
                .record(winner, &sightings, survey.is_complete());
            state.has_seen_another |= survey.has_other_than(winner);
            if let Some((endpoint, open)) = survey.take(winner.server) {
                state.chosen = Some((winner.clone(), endpoint));
                connection = Some(open.in_current_term());
            }
        }
        drop(state);

        if let (Some(previous), Outcome::Elected(winner, _)) = (&previous, &outcome)
            && is_term_over
            && previous.label != winner.label
        {
            let (from, to) = (&previous.label, &winner.label);
            info!(target: "distlock", from, to, "switched to the new PostgreSQL primary");
        }
        let conflict = describe_conflict(&outcome);
        if let Some(text) = &conflict {
            self.primary.report(&outcome, text);
        }
        connection.ok_or_else(|| survey.error(conflict))
    }

    /// Starts a check for a new primary if one is due. If the previous check is too old to rely on,
    /// also waits for the new check. Every request calls this method before it takes a connection.
    pub(crate) async fn confirm_primary(self: &Arc<Self>) {
        if !self.primary.is_needed() {
            // Start running checks if the host name now resolves to several servers. A standby may
            // be added to the DNS record long after our connections were opened.
            if !self.names.has_several_servers() {
                return;
            }
            self.primary.check_after(Duration::ZERO);
        }

        let due = self.primary.next_check();
        if due > Time::now() {
            return;
        }

        let (began, mut done) = self.join_check();
        if due.age() > MAX_CHECK_DELAY {
            let time = began.saturating_add(MAX_CHECK_WAIT).remaining();
            let _ = timeout(time, boxed(done.changed())).await;
        }
    }

    /// Returns the check that is running, or else starts one.
    fn join_check(self: &Arc<Self>) -> (Time, watch::Receiver<()>) {
        let mut state = self.primary.state.lock();
        if let Some((began, done)) = &state.check
            && done.has_changed().is_ok()
            && began.age() < CHECK_PERIOD
        {
            return (*began, done.clone());
        }

        let (sender, done) = watch::channel(());
        task::spawn(self.clone().check(sender));
        state.check.insert((Time::now(), done)).clone()
    }

    /// Looks for a writable server at the addresses that aren't in use. Drops `done` once the
    /// servers that respond promptly have been handled.
    async fn check(self: Arc<Self>, done: watch::Sender<()>) {
        // There is no need to report a credentials error here, because new connections will report
        // the same error.
        let Ok(config) = self.with_credentials().await else {
            return self.primary.check_after(CHECK_PERIOD);
        };

        let mut survey = Survey::new(&self, config.clone());
        let Some((chosen, endpoint)) = self.primary.chosen() else {
            let _ = self.hold_election(&mut survey).await;
            return self.primary.check_again(&survey);
        };

        survey.skip(&endpoint);
        survey.visit_all();
        let unchanged = boxed(self.until_standbys_are_confirmed(config, &endpoint));
        select(boxed(survey.settle()), unchanged).await;
        let is_decided = self.review(&mut survey, &chosen, &endpoint).await;

        self.primary.check_again(&survey);
        drop(done);

        if !is_decided && !survey.is_finished() {
            survey.disconnect();
            let until_rival =
                async { while !survey.has_rival_of(&chosen) && survey.advance().await {} };
            let _ = timeout(CHECK_PERIOD, until_rival).await;
            self.review(&mut survey, &chosen, &endpoint).await;
        }
    }

    /// Returns only if the chosen server has the same WAL senders as last time. A promotion ends one
    /// of them, so requests then don't have to wait for the login to a distant standby.
    async fn until_standbys_are_confirmed(self: &Arc<Self>, config: Config, endpoint: &Endpoint) {
        sleep(NEARBY_LOGIN).await;
        let mut survey = Survey::new(self, config);
        survey.visit_only(endpoint);
        survey.finish().await;
        survey.disconnect();

        if let Some((chosen, _)) = &mut self.primary.state.lock().chosen
            && let Some(now) = survey.sightings.pop()
            && now.server.is(chosen.server)
            && replace(&mut chosen.replication, now.replication) == now.replication
            && now.replication.is_some()
        {
            return;
        }
        pending::<()>().await;
    }

    /// Holds an election if a check found another writable server or a later timeline. Returns
    /// whether an election was held.
    async fn review(&self, survey: &mut Survey, chosen: &Sighting, endpoint: &Endpoint) -> bool {
        if survey.has_rival_of(chosen) {
            // Include the chosen server in the survey, because it may have been demoted or
            // restarted.
            survey.unskip(endpoint);
            let _ = boxed(self.hold_election(survey)).await;
            return true;
        }

        let mut state = self.primary.state.lock();
        state.has_seen_another |= survey.has_other_than(chosen);
        state
            .history
            .record_standbys(chosen.server, &survey.sightings);
        false
    }

    /// Logs in to every address, for `doctor`. The result is empty if the URL leads to only one
    /// address.
    pub(crate) async fn census(self: &Arc<Self>) -> Result<Census> {
        if !self.primary.is_needed() {
            return Ok(Census::default());
        }

        let mut survey = Survey::new(self, self.with_credentials().await?);
        survey.visit_all();
        survey.finish().await;

        let mut servers: Vec<&Sighting> = Vec::new();
        for sighting in survey.sightings.iter().filter(|it| it.is_writable) {
            if !servers.iter().any(|known| known.server.is(sighting.server)) {
                servers.push(sighting);
            }
        }
        Ok(Census {
            writable: servers.iter().map(|it| it.label.clone()).collect(),
            unreachable: survey.unreachable,
        })
    }
}

/// Returns the message for an election that found a conflict between two servers.
fn describe_conflict(outcome: &Outcome<'_>) -> Option<String> {
    Some(match outcome {
        Outcome::Nobody | Outcome::Elected(_, None) => return None,
        Outcome::Elected(winner, Some(former)) if former.is_writable => format!(
            "both {0} and {1} accept writes; distlock uses {1}, because it was promoted last; \
             after a failover, stop {0} or rebuild it as a standby; if {1} was promoted by \
             mistake, rebuild {1}, which loses the results saved there, so that work can run again",
            former.label, winner.label
        ),
        Outcome::Elected(winner, Some(stray)) => format!(
            "distlock uses {0}, the only writable server, although {1} is on a later timeline; if \
             {1} was promoted in a failover, stop {0} immediately and make {1} writable, because \
             work whose result is saved on only one of them can run again; if {1} was promoted by \
             mistake, rebuild it as a standby, which loses the results saved there",
            winner.label, stray.label
        ),
        Outcome::Stale(former, successor) => format!(
            "{0} still accepts writes, but was replaced by a newer primary that is unavailable; \
             bring back {successor} (or its primary, if that server is a standby); if {0} is the \
             right primary, rebuild {successor} as its standby, or stop {successor} and restart \
             this process, which loses the results that only the newer primary has",
            former.label
        ),
        Outcome::Undecided(one, other) => format!(
            "both {} and {} accept writes, so two processes can hold the same lock; distlock \
             can't tell which server is the primary, and won't use either until you stop one or \
             make it read-only",
            one.label, other.label
        ),
    })
}
